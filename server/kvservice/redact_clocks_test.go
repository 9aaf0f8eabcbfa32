package kvservice

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAnyUserCollectsClocksButSeesNoForeignRangeBounds(t *testing.T) {
	t.Parallel()
	reader := permissionsOf(t, map[string]access.Permissions{"b/": access.Read})
	request := kv.CollectClocks(kv.ClocksCollect)
	if bad := authorize(request, nil, reader); bad != nil {
		t.Fatal(bad.Message)
	}
	r := redact(kv.Collected(9, []kv.Check{
		{Key: []byte("\x20az/secret"), End: []byte("\x20b/k")}, {Key: []byte("\x20c/1"), End: []byte("\x20c/2")},
	}), request, reader)
	if got := fmt.Sprintf("%d %q", r.Timestamp, r.Spans()); got != `9 [{" b/" " b/k"}]` {
		t.Errorf("the user received %s", got)
	}
}
