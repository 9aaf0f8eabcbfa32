package api

import (
	"bytes"
	"context"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestARetryTokenKeepsTheAgeOfAWriter(t *testing.T) {
	s := &Server{}
	want := plumbing.Retry{
		Conflicts: 2, Age: 1 << 60, Ticket: 7, Reserved: [][]byte{kv.UserKey(nil, []byte("k"))},
	}
	if got, err := s.decodeRetry(s.encodeRetry(want)); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v (%v), want %+v", got, err, want)
	}
}

func TestAViewTokenIsSmallAndCoversEveryUncoveredSpan(t *testing.T) {
	c := &call{s: &Server{}}
	for _, n := range []int{1, maxUncoveredSpans, maxUncoveredSpans + 1, 1000} {
		p := position{snapshot: 7}
		for i := range n {
			key := kv.UserKey(nil, fmt.Appendf(nil, "%04d%0100d", i, 0))
			p.uncovered = append(p.uncovered, kv.Check{Key: key, End: kv.PrefixEnd(key)})
		}
		text := c.s.encodeUncovered(p)
		got, err := c.decodeUncovered(text, p.snapshot)
		if err != nil || len(text) > 5000 {
			t.Fatalf("the token of %d spans has %d bytes: %v", n, len(text), err)
		}
		for _, span := range p.uncovered {
			if !slices.ContainsFunc(got, func(c kv.Check) bool {
				return bytes.Compare(c.Key, span.Key) <= 0 && bytes.Compare(c.End, span.End) >= 0
			}) {
				t.Fatalf("the token of %d spans lacks %q", n, span.Key)
			}
		}
	}
}

// fixedEnv gives every request the same response.
type fixedEnv struct {
	plumbing.Env
	response *kv.Response
}

func (e fixedEnv) Do(context.Context, *kv.Request) (kv.Response, error) { return *e.response, nil }

// View tokens and cursors are not encrypted, and the bounds of a range are keys.
func TestUncoveredSpansRevealNoKeyOfAnotherUser(t *testing.T) {
	grant := &metapb.AccessGrant{Prefix: []byte("b/"), Rights: uint32(access.Read)}
	list, err := access.Change(nil, "root", []*adminpb.AccessChange{
		{Name: "ann", What: &adminpb.AccessChange_Grant{Grant: grant}},
	}, 0)
	if err != nil {
		t.Fatal(err)
	}
	var guard access.Guard
	guard.Install(list)
	span := func(key, end string) kv.Check {
		return kv.Check{Key: kv.UserKey(nil, []byte(key)), End: kv.UserKey(nil, []byte(end))}
	}
	env := fixedEnv{response: kv.Collected(9, []kv.Check{span("a/secret", "b/k"), span("c/1", "c/2")})}
	c := &call{s: &Server{env: env}, ctx: t.Context(), caller: guard.Caller("ann", nil, nil)}
	if _, got, err := c.collectClocks(); err != nil || !reflect.DeepEqual(got, []kv.Check{span("b/", "b/k")}) {
		t.Errorf("the user's uncovered spans are %q (%v)", got, err)
	}
}
