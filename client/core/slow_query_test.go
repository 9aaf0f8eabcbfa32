package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestTheResponseToASlowKeyspaceQueryIsAccepted(t *testing.T) {
	t.Parallel()
	s := newWindowScenario(t)
	s.core.cache.merge(descriptor(2, 2, "\x20", "\x21", 1), 1)
	s.core.Start(s.now, &Call{
		Request: kv.Request{Verb: kv.VerbAsk, Key: key("k")},
		Done:    func(r *kv.Response) { s.done = append(s.done, r) },
	})
	for ; s.now < time.Minute; s.now += 10 * time.Millisecond {
		s.core.Response(s.now, 1, &kv.Response{}) // the node is alive
		s.core.Tick(s.now)
	}
	attempts := len(s.sent)
	s.answer(0, kv.Response{Found: true})
	if len(s.done) != 1 || s.done[0].Code != kv.CodeOK {
		t.Errorf("after the response to the first of %d attempts, the call returned %v", attempts, s.done)
	}
}
