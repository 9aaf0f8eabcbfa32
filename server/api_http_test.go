package server

import (
	"encoding/json"
	"maps"
	"net/url"
	"slices"
	"strings"
	"testing"
)

func TestPlainHTTPKeepsKeysAndValuesUnchanged(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	native := openClient(t, r)
	for path, key := range map[string]string{
		"a/b": "a/b", "a//b/": "a//b/", "/lead": "/lead", "a/../b": "a/../b", "..": "..", "%2E": ".",
		"a%2Fc": "a/c", "100%25": "100%", "%252F": "%2F", "a%20b+c": "a b+c", "%FF%00": "\xff\x00",
		"gr%C3%BC%C3%9Fe": "grüße", "q%3Fx=1%23": "q?x=1#",
	} {
		value := "<html>\x00\xff" + key
		c.expect(204, "PUT", "/v1/keys/"+path, value, "Content-Type", "text/html")
		if got, err := native.Get(t.Context(), []byte(key)); err != nil || string(got.Value) != value {
			t.Errorf("%s: the key %q has %q, %v", path, key, got.Value, err)
		}
		a := c.expect(200, "GET", "/v1/keys?key="+url.QueryEscape(key), "", "Accept", "text/html")
		if h := a.Header; a.body != value || h.Get("Content-Type") != "application/octet-stream" ||
			h.Get("X-Content-Type-Options") != "nosniff" {
			t.Errorf("%s: got %q with %v", path, a.body, h)
		}
		c.expect(204, "DELETE", "/v1/keys/"+path, "")
		c.expect(404, "GET", "/v1/keys/"+path, "")
	}
}

func TestPlainHTTPConditions(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	const k = "/v1/keys/k"
	c.expect(412, "PUT", k, "0", "If-Match", "*")
	first := c.expect(204, "PUT", k, "1", "If-None-Match", "*").Header.Get("ETag")
	c.expect(412, "PUT", k, "2", "If-None-Match", "*")
	c.expect(304, "GET", k, "", "If-None-Match", `"7", W/`+first)
	second := c.expect(204, "PUT", k+"?ttl=7d", "", "If-Match", first, "Idempotency-Key", `"a"`).Header.Get("ETag")
	again := c.expect(204, "PUT", k+"?ttl=7d", "", "If-Match", first, "Idempotency-Key", "a").Header.Get("ETag")
	c.expect(422, "PUT", k, "other", "Idempotency-Key", "a")
	c.expect(412, "PUT", k, "3", "If-Match", first)
	c.expect(412, "DELETE", k, "", "If-Match", first)
	c.expect(412, "GET", k, "", "If-Match", first)
	for _, ignored := range [][2]string{
		{"If-Match", ""}, {"If-Match", "null"}, {"If-None-Match", `"1" "2"`}, {"Idempotency-Key", ""},
		{"Content-Encoding", "gzip"}, {"Content-Range", "bytes 0-0/9"},
	} {
		c.expect(400, "PUT", k, "4", ignored[:]...)
	}
	for _, query := range []string{"?tll=1s", "?ttl=", "?ttl=0", "?ttl=1s&ttl=2s", "?key=x"} {
		c.expect(400, "PUT", k+query, "5")
	}
	c.expect(400, "DELETE", "/v1/keys?prefix=k", "")
	c.expect(405, "POST", k, "6")
	a := c.expect(200, "GET", k, "", "If-None-Match", first)
	if a.body != "" || a.Header.Get("ETag") != second || again != second || a.Header["Flotilla-Expires-Ms"] == nil {
		t.Errorf("got %q with %v after the ETags %s and %s", a.body, a.Header, second, again)
	}
	c.expect(204, "DELETE", k, "", "If-Match", second)
}

// A header or parameter either has its effect or is refused.
func TestHTTPOptionsAreNotIgnored(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.expect(400, "POST", "/v1/delete-range", `{"all":true}`, "Idempotency-Key", "id")
	c.expect(400, "POST", "/v1/create-session", `{"ttl_ms":1000}`, "Idempotency-Key", "id")
	c.expect(200, "POST", "/v1/read", `{}`, "Idempotency-Key", "id")
	if a := c.do("POST", "/v1/watch?timeout=200ms", `{}`); !strings.Contains(a.body, "UNAVAILABLE") {
		t.Errorf("the watch ended with %q", a.body)
	}
	empty := `{"span":{"start":"z","end":"a"}}`
	if a := c.expect(200, "POST", "/v1/delete-range?encoding=text", empty); strings.Contains(a.body, `"snapshot":"0"`) {
		t.Errorf("the snapshot of %s would mean the present", a.body)
	}
}

func TestPlainHTTPListsKeys(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.write(putOf("a", "0"), putOf("b/1", "é"), putOf("b/2", "\xff"), putOf("b/\xff", ""), putOf("c", "0"))
	var got []string
	for cursor, more := "", true; more; more = cursor != "" {
		var page struct {
			Rows   []map[string]string
			Cursor string
		}
		a := c.expect(200, "GET", "/v1/keys?prefix=b/&limit=2&cursor="+cursor, "")
		noErrors(t, json.Unmarshal([]byte(a.body), &page))
		for _, row := range page.Rows {
			delete(row, "version")
			text, _ := json.Marshal(row)
			got = append(got, string(text))
		}
		cursor = page.Cursor
	}
	want := []string{`{"key":"b/1","value":"é"}`, `{"key":"b/2","value_b64":"/w=="}`, `{"key_b64":"Yi//","value":""}`}
	if !slices.Equal(got, want) {
		t.Errorf("got %s", got)
	}
}

func TestWebPagesCannotCallAnyPort(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t, func(cfg *Config) { cfg.Etcd, cfg.EtcdAdvertise = "127.0.0.1:0", "etcd.example:1" })
	c.write(putOf("k", secret))
	etcd, own := *c, *c
	etcd.url, own.url = "http://"+r.server.etcdPorts[0].address(), "http://"+r.server.HTTPAddr()
	for _, header := range [][2]string{
		{"Origin", "https://page.example"}, {"Origin", "null"}, {"Origin", c.url},
		{"Sec-Fetch-Site", "cross-site"}, {"Sec-Fetch-Site", "same-site"},
		{"Host", "page.example:7241"}, {"Host", "localhost.page.example"},
	} {
		c.expect(403, "GET", "/v1/keys/k", "", header[:]...)
		c.expect(403, "OPTIONS", "/v1/keys/k", "", header[:]...)
		c.expect(403, "POST", "/v1/delete-range", `{"all":true}`, header[:]...)
		etcd.expect(403, "POST", "/v3/kv/range", `{"key":"aw=="}`, header[:]...)
		etcd.expect(403, "GET", "/metrics", "", header[:]...)
		own.expect(403, "GET", "/metrics", "", header[:]...)
		own.expect(403, "GET", "/debug/pprof/cmdline", "", header[:]...)
	}
	for _, header := range [][2]string{
		{"Host", "LocalHost:1"}, {"Host", "[::1]"}, {"Host", "etcd.example"}, {"Sec-Fetch-Site", "none"},
	} {
		c.expect(200, "GET", "/v1/keys/k", "", header[:]...)
		etcd.expect(200, "GET", "/version", "", header[:]...)
		own.expect(200, "GET", "/healthz", "", header[:]...)
	}
}

// The node serves every operation of its OpenAPI description, with exactly its query parameters.
func TestOpenAPIDescribesTheRoutes(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	var spec struct {
		Paths map[string]map[string]json.RawMessage
	}
	noErrors(t, json.Unmarshal([]byte(c.expect(200, "GET", "/v1/openapi.json", "").body), &spec))
	operations := 0
	for path, methods := range spec.Paths {
		delete(methods, "parameters")
		for method, raw := range methods {
			var o struct{ Parameters []struct{ In, Name string } }
			noErrors(t, json.Unmarshal(raw, &o))
			described := map[string]bool{}
			for _, p := range o.Parameters {
				if p.In == "query" {
					described[p.Name] = true
				}
			}
			target := strings.Replace(path, "{key}", "k", 1) + "?unknown"
			_, message := c.expect(400, strings.ToUpper(method), target, "").failure()
			_, accepted, _ := strings.Cut(message, "this call accepts ")
			if got := strings.Split(accepted, ", "); !slices.Equal(slices.Sorted(slices.Values(got)),
				slices.Sorted(maps.Keys(described))) {
				t.Errorf("%s %s: the node says %q, and the description %v", method, path, message, described)
			}
			operations++
		}
	}
	if operations != 13 {
		t.Errorf("%d operations are described", operations)
	}
}
