package kvservice

import (
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestOnlyUserLoadIsRecorded(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		verb     kv.Verb
		response kv.Response
		node     bool
		want     uint64
	}{
		"a put":           {verb: kv.VerbPut, want: 1},
		"no leader":       {verb: kv.VerbPut, response: kv.Response{Code: kv.CodeNotLeader}, want: 1},
		"a redirect":      {verb: kv.VerbPut, response: kv.Response{Code: kv.CodeNotLeader, Leader: 2}},
		"a node's put":    {verb: kv.VerbPut, node: true},
		"a client's ping": {verb: verbPing, response: kv.Response{Code: kv.CodeUnknownVerb}},
	} {
		k := New(Config{})
		p := &pending{stream: &stream{k: k, node: c.node}, request: &kv.Request{Verb: c.verb}}
		p.record(&c.response)
		got, all := k.metrics.of(c.verb).clients.Times().Count, k.Requests()[0].Times.Count
		if got != c.want || all != 1 {
			t.Errorf("%s counts %d times as user load, and %d times in the metrics", name, got, all)
		}
	}
}
