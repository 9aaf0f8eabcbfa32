//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Not parallel: the planted bug is a global variable.
func TestPlantedRestoreBugShows(t *testing.T) {
	defer canary.Plant("")
	for _, bug := range []canary.Bug{"", canary.RestoreKeepsThreshold} {
		canary.Plant(bug)
		w := oneNode(t, nil)
		n := w.nodes[1]
		position := n.put("k", "1")
		wantCode(t, n.do(&kv.Request{
			Verb: kv.VerbIngest, Flags: kv.FlagRaiseThreshold, Key: key("a"), End: key("z"),
			Timestamp: n.put("k", "2"),
		}), kv.CodeOK)
		watch := n.table.Watch(&kv.Request{Key: key("a"), End: key("z"), Timestamp: position}, func() {})
		ended := false
		for range 3 { // the confirmation, a wait for the closed timestamp, and the first page
			w.runUntilIdle()
			if resp := watch.Next(1 << 20); resp != nil && resp.Code == kv.CodeBelowThreshold {
				ended = true
			}
		}
		watch.Stop()
		if ended != (bug == "") {
			t.Errorf("with planted bug %q, a watch from before the restore ended: %v", bug, ended)
		}
	}
}
