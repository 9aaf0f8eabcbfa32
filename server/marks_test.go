package server

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The callback of a comparison may read the store, which panics once it is closed.
func TestANodeStopsOnlyAfterTheCallbacksOfItsComparisons(t *testing.T) {
	t.Parallel()
	r := startCluster(t, 1)[0]
	returned := make(chan struct{})
	r.n.compareMarks(7, &metapb.CompareMarksRequest{}, func(*metapb.CompareMarksReply, error) {
		defer close(returned)
		r.stop()
		select {
		case <-r.ended:
			t.Error("the node has stopped during the callback")
		case <-time.After(time.Second):
		}
	})
	<-returned
	<-r.ended
}
