package etcd

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestEachHealthCheckHasAPathAndCanBeExcluded(t *testing.T) {
	t.Parallel()
	p, mux := newTestPort(t), http.NewServeMux()
	p.s.registerHealth(mux)
	expect := func(path string, code int, start string) {
		t.Helper()
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		if w.Code != code || !strings.HasPrefix(w.Body.String(), start) {
			t.Errorf("%s: got %d %q, want %d %q", path, w.Code, w.Body, code, start)
		}
	}
	expect("/readyz?exclude=unknown", 200, "ok\n")
	expect("/readyz/linearizable_read?verbose", 200, "[+]linearizable_read ok\nok\n")
	expect("/readyz?verbose&exclude=data_corruption&exclude=serializable_read", 200,
		"[+]linearizable_read ok\n[+]non_learner ok\nok\n")
	expect("/livez/linearizable_read", 404, "")
	p.loseLeader()
	for _, path := range []string{
		"/livez", "/livez/serializable_read", "/readyz/serializable_read", "/readyz/data_corruption",
		"/readyz/non_learner", "/readyz?exclude=linearizable_read",
	} {
		expect(path, 200, "ok\n")
	}
	expect("/readyz", 503, "[+]data_corruption ok\n[+]serializable_read ok\n[-]linearizable_read failed: ")
}
