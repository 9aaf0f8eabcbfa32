package server

import (
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// list returns the keys of all pages of a read. Those of common prefixes end with a star.
func (c *apiClient) list(r *apipb.ReadRequest) (keys []string) {
	c.t.Helper()
	for {
		got, err := c.Read(c.t.Context(), r)
		noErrors(c.t, err)
		for _, row := range got.Rows {
			if keys = append(keys, string(row.Key)); row.GetIsPrefix() {
				keys[len(keys)-1] += "*"
			}
		}
		if r.Cursor = got.Cursor; r.Cursor == "" || len(keys) > 100 {
			return keys
		}
	}
}

func TestAPIReadsWithADelimiter(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 3) // inside the common prefix k0
	var writes []*apipb.Write
	for key := range strings.FieldsSeq("k k00 k01x k02x k1 k10 k100 k2 l m0 m00 n n10 n101 o") {
		writes = append(writes, putOf(key, "v"))
	}
	c.write(writes...)
	for want, spans := range map[string][]*apipb.Span{
		"k k0* k1 k10* k2 l m0* n n10* o": {{}},
		"k00* k01x k02x":                  {prefixOf("k0")},
		"k0* k1 k10*":                     {{Prefix: []byte("k"), Start: []byte("k02"), End: []byte("k100")}},
		// All but the first span are prefetched, each with its own prefix.
		"l m0 m00* n n10* k10 k100* o": {
			prefixOf("l"), prefixOf("m0"), prefixOf("n"), prefixOf("k10"), prefixOf("o"),
		},
	} {
		for _, limit := range []uint32{0, 1, 2} {
			request := &apipb.ReadRequest{Spans: spans, Delimiter: []byte("0"), Limit: limit}
			if got := strings.Join(c.list(request), " "); got != want {
				t.Errorf("%v, limit %d: got %s, want %s", spans, limit, got, want)
			}
			request.Spans, request.Reverse = slices.Clone(spans), true
			slices.Reverse(request.Spans)
			got := c.list(request)
			if slices.Reverse(got); strings.Join(got, " ") != want {
				t.Errorf("%v in reverse, limit %d: got %s, want %s", spans, limit, got, want)
			}
		}
	}

	first, err := c.Read(t.Context(),
		&apipb.ReadRequest{Spans: []*apipb.Span{{}}, Delimiter: []byte("0"), Limit: 2})
	noErrors(t, err)
	for want, request := range map[apipb.Code]*apipb.ReadRequest{
		apipb.Code_INVALID_ARGUMENT: {Spans: []*apipb.Span{{}}, Cursor: first.Cursor},
		apipb.Code_TOO_LARGE:        {Spans: []*apipb.Span{{}}, Delimiter: make([]byte, 1<<16)},
	} {
		if got := codeOf(c.Read(t.Context(), request)); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}

	listing := c.expect(200, "GET", "/v1/keys?prefix=m&delimiter=0", "").body
	if !strings.HasPrefix(listing, `{"rows":[{"key":"m0","is_prefix":true}],`) {
		t.Errorf("the listing is %s", listing)
	}
	// A program that rejects unknown fields sees the new one only in a common prefix.
	read := c.expect(200, "POST", "/v1/read?encoding=text", `{"spans":[{"prefix":"n"}],"delimiter":"0"}`).body
	if strings.Count(read, `"key"`) != 2 || strings.Count(read, "is_prefix") != 1 {
		t.Errorf("the response is %s", read)
	}
	c.expect(400, "POST", "/v1/read", `{"spans":[{}],"delimiter":"::"}`)
}
