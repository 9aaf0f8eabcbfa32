package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A verb that package kv defines but that has no handler would crash the node that receives it.
func TestEveryVerbHasHandler(t *testing.T) {
	t.Parallel()
	verbs := newVerbs()
	for _, v := range kv.Verbs() {
		if verbs[v].onNode != nil && verbs[v].check != nil {
			continue // the table runs it
		}
		// Decide and resolve need no fill handler: they finish writes that a lock request prepared.
		has, fills := verbs[v], !v.Reads() && v.Keys() != kv.Span &&
			v != kv.VerbDecide && v != kv.VerbResolve && v != kv.VerbReserve && v != kv.VerbHeartbeat &&
			v != kv.VerbQueryLock
		// A keep-alive has no read handler because it issues a separate get.
		looks := v.Reads() && v.Keys() != kv.KeyAndSpan && v != kv.VerbRefresh && v != kv.VerbKeepAlive
		if has.check == nil || has.submit == nil || has.frees == nil != v.Reads() ||
			has.fill != nil != fills || has.read != nil != looks {
			t.Errorf("%v has no complete entry in the table", v)
		}
	}
}
