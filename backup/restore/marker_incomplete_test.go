package restore

import "testing"

func TestNoReleaseResumesARestoreThatEndedIncomplete(t *testing.T) {
	for _, scope := range []Scope{{}, {Prefix: "a/"}, {Keyspace: "orders"}} {
		o := &Options{Scope: scope}
		ended := newMarker(o, 1).asIncomplete(o.IncompleteAdvice())
		// Releases up to 0.4.0 compare only the requests.
		if !ended.EndedIncomplete() || ended.state.Request == newMarker(o, 1).state.Request {
			t.Errorf("%v: the same command would resume %+v", scope, ended)
		}
	}
}
