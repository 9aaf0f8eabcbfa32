package server

import (
	"cmp"
	"crypto/tls"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// A proxy that pools HTTP/2 connections sends gRPC and JSON on the same one.
func TestAPooledConnectionKeepsItsIdentityForBothProtocols(t *testing.T) {
	t.Parallel()
	r, root, _ := secured(t, map[string]access.Permissions{"a": access.Read}, withAPI, func(cfg *Config) {
		cfg.Etcd = testport.Draw(t, 1)[0]
	})
	u := &etcdUsers{r, root}
	u.changeGrant(t, "orders", access.Read, false)
	type request struct{ path, contentType, body string }
	const message = "\x00\x00\x00\x00\x03\x0a\x01a" // the key "a" in field 1
	for address, requests := range map[string][2]request{
		r.cfg.Etcd: {
			{"/etcdserverpb.KV/Range", "application/grpc", message},
			{"/v3/kv/range", "application/json", `{"key":"YQ=="}`},
		},
		r.server.APIAddr(): {
			{"/flotilla.v1.KV/Read", "application/grpc", message},
			{"/v1/read", "application/json", `{"keys":["YQ=="]}`},
		},
	} {
		for _, c := range []struct {
			user string
			alpn []string // nil for plaintext
			want [2]string
		}{
			{"ann", []string{"h2"}, [2]string{"0", "200"}},
			{"ann", []string{"h2", "http/1.1"}, [2]string{"0", "200"}},
			{"ann", []string{"grpc-exp", "h2", "h2-14"}, [2]string{"0", "200"}},
			{"", []string{"h2"}, [2]string{"16", "401"}},
			{"", nil, [2]string{"16", "401"}},
		} {
			for first := range requests {
				if c.alpn == nil && first == 0 {
					continue // gRPC's credentials close the connection after a second
				}
				config := u.tls(t, c.user)
				config.NextProtos = c.alpn
				conn := dialHTTP2(t, address, config)
				for i := first; i < first+3; i++ {
					next := requests[i%2]
					if got := post(t, conn, next.path, next.contentType, next.body); got != c.want[i%2] {
						t.Errorf("%q with %q, request %d: %s got %s", c.user, c.alpn, i-first, next.path, got)
					}
				}
			}
		}
	}
}

// dialHTTP2 returns one connection, which is in plaintext if config has no protocols.
func dialHTTP2(t *testing.T, address string, config *tls.Config) *http.ClientConn {
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	if config.NextProtos != nil { // the transport would choose other protocols
		transport.DialContext = (&tls.Dialer{Config: config}).DialContext
	}
	conn, err := transport.NewClientConn(t.Context(), "http", address)
	noErrors(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// post returns gRPC's status if the response has one, and otherwise HTTP's.
func post(t *testing.T, conn *http.ClientConn, path, contentType, body string) string {
	req, err := http.NewRequestWithContext(t.Context(), "POST", "https://127.0.0.1"+path, strings.NewReader(body))
	noErrors(t, err)
	req.Header.Set("Content-Type", contentType)
	resp, err := conn.RoundTrip(req)
	noErrors(t, err)
	_, err = io.Copy(io.Discard, resp.Body)
	noErrors(t, err, resp.Body.Close())
	return cmp.Or(resp.Trailer.Get("Grpc-Status"), resp.Header.Get("Grpc-Status"), strconv.Itoa(resp.StatusCode))
}
