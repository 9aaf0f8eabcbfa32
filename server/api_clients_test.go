package server

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestEveryValidHTTPSRequestIsServed(t *testing.T) {
	t.Parallel()
	r, root, _ := secured(t, map[string]access.Permissions{
		"a/": access.Read | access.Write, "w/": access.Write,
	}, withAPI)
	token, err := certs.NewUserToken(r.cfg.Certs)
	noErrors(t, err)
	hash := token.Hash()
	changeAccess(t, root, &adminpb.AccessChange{
		Name: "ann", What: &adminpb.AccessChange_AddToken{AddToken: &metapb.AccessToken{
			Hash: hash[:], ExpiresMillis: time.Now().Add(time.Hour).UnixMilli(),
		}},
	})
	value := strings.Repeat("v", 200<<10) // beyond the initial flow-control window
	for _, offer := range []struct{ http1, http2 bool }{{true, false}, {true, true}, {false, true}} {
		var protocols http.Protocols
		protocols.SetHTTP1(offer.http1)
		protocols.SetHTTP2(offer.http2)
		ann, nobody := r.apiAs(t, "ann"), r.apiAs(t, "")
		ann.web.Transport.(*http.Transport).Protocols = &protocols
		nobody.web.Transport.(*http.Transport).Protocols = &protocols
		ann.expect(204, "PUT", "/v1/keys/a/k", value)
		ann.expect(403, "PUT", "/v1/keys/b", "")
		ann.expect(403, "PUT", "/v1/keys/w/k", "", "If-None-Match", `"1", "2"`)
		nobody.expect(401, "GET", "/v1/keys/a/k", "")
		for _, scheme := range []string{"Bearer ", "bearer ", "BEARER   "} {
			a := nobody.expect(200, "GET", "/v1/keys/a/k", "", "Authorization", scheme+token.String())
			if a.body != value || (a.ProtoMajor == 2) != offer.http2 {
				t.Errorf("%+v: got %d bytes over %s", offer, len(a.body), a.Proto)
			}
		}
	}
}

func TestTextIsNotTakenForBase64(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.expect(400, "POST", "/v1/commit", `{"writes":[{"key":"account/ada","put":""}]}`)
	for _, key := range []string{"+/8=", "+/8", "-_8=", "-_8", `\u002b\/8\u003d`} {
		c.expect(200, "POST", "/v1/commit", `{"writes":[{"key":"`+key+`","put":""}]}`)
		c.expect(204, "DELETE", "/v1/keys/%FB%FF", "", "If-Match", "*")
	}
}

func TestConditionalHeadersTakeLists(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	const k = "/v1/keys/k"
	// V is the key's version.
	for list, matches := range map[string]struct{ strongly, weakly bool }{
		`"1", "V"`: {true, true}, `,"a,b" ,, "V","2",`: {true, true}, `1, V`: {true, true},
		`W/"V"`: {false, true}, `"1", "2", W/"V"`: {false, true},
		`"1", "2"`: {}, `"other"`: {}, `"a,V,b"`: {}, `""`: {}, `"0", "1"`: {},
	} {
		try := func(method, header string, holds bool, success, failure int) {
			t.Helper()
			version := strings.Trim(c.expect(204, "PUT", k, "").Header.Get("ETag"), `"`)
			want := map[bool]int{true: success, false: failure}[holds]
			c.expect(want, method, k, "", header, strings.ReplaceAll(list, "V", version))
			if !holds {
				c.expect(200, "GET", k, "", "If-Match", version)
			}
		}
		try("GET", "If-Match", matches.strongly, 200, 412)
		try("GET", "If-None-Match", !matches.weakly, 200, 304)
		for _, method := range []string{"PUT", "DELETE"} {
			try(method, "If-Match", matches.strongly, 204, 412)
			try(method, "If-None-Match", !matches.weakly, 204, 412)
		}
	}
	c.expect(412, "PUT", k+"2", "", "If-Match", `"0", "1"`)
	list := `"1", ` + c.expect(204, "PUT", k+"2", "", "If-None-Match", `"0", "1"`).Header.Get("ETag")
	for range 2 {
		c.expect(204, "PUT", k+"2", "", "If-Match", list, "Idempotency-Key", "a")
	}
	c.expect(422, "PUT", k+"2", "", "If-None-Match", list, "Idempotency-Key", "a")
	c.expect(400, "PUT", k, "", "If-None-Match", `"*"`)
}

func TestASessionIDDoesNotNameUnreadableKeys(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read | access.Write}, withAPI)
	ctx, c, key := t.Context(), r.apiAs(t, "ann"), []byte("b/hidden")
	s, err := ann.NewSession(ctx, time.Minute)
	noErrors(t, err, errOf(s.Put(ctx, []byte("a/own"), nil)))
	id := uint64(s.ID())
	for _, hidden := range []string{string(key), "c/hidden"} {
		put := putOf(hidden, "")
		put.Lifetime = &apipb.Write_Session{Session: id}
		r.apiAs(t, "root").write(put)
	}
	_, err = ann.EndSession(ctx, s.ID())
	seen := fmt.Sprint(err, c.expect(403, "POST", "/v1/end-session", fmt.Sprintf(`{"session":"%d"}`, id)).body)
	for limit := range uint32(4) {
		page, _ := friend.Of(ann).Do(ctx,
			&kv.Request{Verb: kv.VerbScan, Key: kv.SessionKey(id), End: kv.SessionEnd(id), Limit: limit})
		seen += page.Message + string(page.ResumeKey)
		for _, row := range page.Rows {
			seen += string(row.Key)
		}
	}
	if !errors.Is(err, client.ErrDenied) || strings.Contains(seen, "hidden") || !strings.Contains(seen, "a/own") {
		t.Errorf("the user saw %q", seen)
	}
	noErrors(t, errOf(root.Get(ctx, key)), errOf(c.KeepAlive(ctx, &apipb.SessionRequest{Session: id})))
}
