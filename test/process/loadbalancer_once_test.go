package process

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testport"
)

// The first answer to each write is lost, and another client writes the key before any repetition.
func TestLoadBalancersApplyAWriteOnce(t *testing.T) {
	forEachBalancer(t, func(t *testing.T, name string) {
		addresses := testport.Draw(t, 2)
		api, balancer := addresses[0], addresses[1]
		c := startCluster(t, 1, "--api="+api)
		cl, forward := c.Open(), httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: api})
		var seen sync.Map
		lossy := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			key, isKey := strings.CutPrefix(r.URL.Path, "/v1/keys/")
			if _, again := seen.LoadOrStore(key, true); again || !isKey {
				forward.ServeHTTP(w, r)
				return
			}
			forward.ServeHTTP(httptest.NewRecorder(), r)
			if _, err := cl.Put(t.Context(), []byte(key), []byte("newer")); err != nil {
				t.Error(err)
			}
			panic(http.ErrAbortHandler)
		})
		replacements := []string{balancerAddress, balancer}
		for i := 1; i <= 3; i++ {
			link := httptest.NewServer(lossy)
			defer link.Close()
			replacements = append(replacements, fmt.Sprintf("10.0.0.%d:7241", i), link.Listener.Addr().String())
		}
		runBalancer(t, name, nil, replacements...)
		web := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}} // which repeats nothing
		send := func(method, path, body string, header http.Header) (status int) {
			r, err := http.NewRequest(method, "http://"+balancer+path, strings.NewReader(body))
			noError(t, err)
			r.Header = header
			if resp, err := web.Do(r); err == nil {
				_, _ = io.Copy(io.Discard, resp.Body)
				status = resp.StatusCode
				_ = resp.Body.Close()
			}
			return status
		}
		// The API refuses an ID that a balancer adds to this call.
		c.poll("a batch passes", func() error {
			if status := send("POST", "/v1/batch", "{}", http.Header{}); status != http.StatusOK {
				return fmt.Errorf("status %d", status)
			}
			return nil
		})
		want := map[string]int{"nginx": http.StatusNoContent, "haproxy": http.StatusBadGateway}[name]
		for key, w := range map[string]struct {
			method string
			header http.Header
		}{
			"put": {"PUT", http.Header{}}, "create": {"PUT", http.Header{"If-None-Match": {"*"}}},
			"own-id": {"PUT", http.Header{"Idempotency-Key": {"1"}}}, "delete": {"DELETE", http.Header{}},
		} {
			status := send(w.method, "/v1/keys/"+key, "", w.header)
			if got, err := cl.Get(t.Context(), []byte(key)); status != want || string(got.Value) != "newer" {
				t.Errorf("%s: status %d, want %d; the key has %q (%v)", key, status, want, got.Value, err)
			}
		}
	})
}
