package server

import (
	"io"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestSingleUseIDs(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 3)
	issue := func(id, key string) *apipb.CommitRequest {
		request := addition(id, key)
		request.SingleUseId = true
		_, request.Issued = c.get(key)
		return request
	}
	guarded, across, undated := issue("guarded", "n"), issue("across", "k00/n"), issue("undated", "n")
	guarded.Conditions = []*apipb.Condition{
		{Key: []byte("flag"), Requirement: &apipb.Condition_Exists{Exists: true}},
	}
	across.Writes = append(across.Writes, putOf("flag", ""), addOf("k02/n", 1))
	undated.Issued = 0
	noErrors(t, c.wantCode(apipb.Code_INVALID_ARGUMENT, undated),
		c.wantCode(apipb.Code_CONDITION_FAILED, guarded), c.wantCode(0, across), c.wantCode(0, across),
		c.wantCode(apipb.Code_REQUEST_ABORTED, guarded), c.wantValue("n", ""), c.wantValue("k02/n", "1"))

	// Its own write is in the way of its second delivery.
	reads := issue("reads", "m")
	reads.Snapshot, reads.ReadKeys = reads.Issued, keysOf("m")
	noErrors(t, c.wantCode(0, reads), c.wantCode(0, reads), c.wantValue("m", "1"))

	raw, restored := friend.Of(openClient(t, r)), issue("restored", "n")
	records := bulk.Export(t.Context(), raw,
		bulk.ExportOptions{Start: kv.SessionsEnd(), End: []byte{kv.SessionPrefix + 1}})
	if row, err := records.Next(); err != io.EOF {
		t.Errorf("there is a request record: %v, %v", row, err)
	}
	noErrors(t, bulk.RaiseThreshold(t.Context(), raw, []byte{kv.SystemPrefix}, []byte{kv.EndPrefix}, 0),
		c.wantCode(apipb.Code_REQUEST_TOO_OLD, restored))
}
