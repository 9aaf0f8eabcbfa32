package console

import (
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// testServer is a console without a cluster, with the route /api/echo.
type testServer struct {
	*Server
	t    *testing.T
	addr net.Addr
}

func newTestServer(t *testing.T) *testServer {
	ln, err := Listen("localhost:0")
	if err != nil {
		t.Fatal(err)
	}
	s := New(Config{Client: &client.Client{}})
	s.Handle("POST /api/echo", func(r *http.Request) (v any, err error) {
		err = ReadJSON(r, &v)
		return v, err
	})
	done := make(chan error)
	go func() { done <- s.Serve(t.Context(), ln) }()
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return &testServer{s, t, ln.Addr()}
}

// expect sends a request with headers, given as names and values, and checks the response's status.
func (s *testServer) expect(status int, target string, headers ...string) (http.Header, string) {
	s.t.Helper()
	if strings.HasPrefix(target, "/") {
		target = "http://" + s.addr.String() + target
	}
	r, _ := http.NewRequest(http.MethodGet, target, nil)
	if strings.HasSuffix(target, "/echo") {
		r, _ = http.NewRequest(http.MethodPost, target, strings.NewReader("1"))
	}
	for i := 0; i < len(headers); i += 2 {
		if r.Header.Set(headers[i], headers[i+1]); headers[i] == "Host" {
			r.Host = headers[i+1]
		}
	}
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		s.t.Fatal(err)
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	if resp.StatusCode != status {
		s.t.Errorf("%s %q: status %d, want %d: %s", target, headers, resp.StatusCode, status, body)
	}
	if !strings.HasPrefix(resp.Header.Get("Content-Security-Policy"), "default-src 'none'") {
		s.t.Errorf("%s: no content security policy", target)
	}
	return resp.Header, string(body)
}

func TestTokenWorksOnceAndCookieDoesNotGrantTheAPI(t *testing.T) {
	s := newTestServer(t)
	for _, path := range []string{"/", "/?token=", "/?token=x", "/assets/app.js", "/api/echo", "/api/x"} {
		s.expect(401, path)
	}
	url := s.NewURL(s.addr, "/")
	s.expect(401, url, "Sec-Purpose", "prefetch")
	header, page := s.expect(200, url)
	if !strings.Contains(page, s.auth.session) {
		t.Error("the first response lacks the session secret")
	}
	s.expect(401, url)

	// Another user's server on this host may have received the cookie.
	cookie, _, _ := strings.Cut(header.Get("Set-Cookie"), ";")
	for _, target := range []string{"/", url, "/assets/app.js"} {
		if _, page := s.expect(200, target, "Cookie", cookie); strings.Contains(page, s.auth.session) {
			t.Errorf("%s reveals the session secret", target)
		}
	}
	s.expect(401, "/api/echo", "Cookie", cookie, "Authorization", "Bearer "+s.auth.cookie)
	s.expect(200, "/api/echo", "Authorization", "Bearer "+s.auth.session)
}

func TestOldTokensStopWorking(t *testing.T) {
	s := newTestServer(t)
	oldest, expired := s.NewURL(s.addr, "/"), ""
	for range maxTokens {
		expired = s.NewURL(s.addr, "/")
	}
	s.auth.tokens[maxTokens-1].expires = time.Now().Add(-time.Second)
	s.expect(401, oldest)
	s.expect(401, expired)
}

func TestForeignHostsAndOriginsAreRefused(t *testing.T) {
	s := newTestServer(t)
	_, port, _ := net.SplitHostPort(s.addr.String())
	for _, h := range [][2]string{
		{"Host", "example.test:" + port}, {"Host", "localhost.example.test:" + port},
		{"Host", "127.0.0.1:1"}, {"Origin", "http://example.test"}, {"Origin", "null"},
		{"Origin", "http://127.0.0.1:1"}, {"Sec-Fetch-Site", "cross-site"}, {"Sec-Fetch-Site", "same-site"},
	} {
		s.expect(403, "/api/echo", "Authorization", "Bearer "+s.auth.session, h[0], h[1])
		s.expect(403, s.NewURL(s.addr, "/"), h[0], h[1])
	}
	s.expect(200, "/api/echo", "Authorization", "Bearer "+s.auth.session,
		"Host", "localhost:"+port, "Origin", "http://localhost:"+port)
}

func TestRequestsAreBounded(t *testing.T) {
	s := newTestServer(t)
	for range maxRequests {
		s.requests <- struct{}{}
	}
	s.expect(429, "/api/echo", "Authorization", "Bearer "+s.auth.session)
}

func TestListenRefusesOtherAddresses(t *testing.T) {
	// The port is invalid, so nothing can listen even if the check is missing.
	for _, address := range []string{":99999", "0.0.0.0:99999", "[::]:99999", "192.0.2.1:99999"} {
		if _, err := Listen(address); !errors.Is(err, ErrNotLoopback) {
			t.Errorf("%s: got %v", address, err)
		}
	}
}

func TestBrowserTokenIsOnlyForTheCaller(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has /proc/net/tcp")
	}
	s := newTestServer(t)
	url := s.auth.newURL(s.addr, "/", true)
	unowned, _ := http.NewRequest(http.MethodGet, url, nil)
	if s.auth.redeem(unowned) {
		t.Error("a connection of unknown ownership redeemed the token")
	}
	s.expect(200, url)

	peer, self := netip.MustParseAddrPort("127.0.0.1:2"), netip.MustParseAddrPort("127.0.0.1:3")
	line := func(local, remote netip.AddrPort, state, uid string) string {
		return "0: " + procAddress(local) + " " + procAddress(remote) + " " + state + " 0:0 0:0 0 " + uid + "\n"
	}
	table := line(self, peer, "01", "0") + line(peer, self, "06", "0") + line(peer, self, "01", "1001")
	if got := socketOwner(table, peer, self); got != "1001" {
		t.Errorf("the owner is %q, want 1001", got)
	}
}
