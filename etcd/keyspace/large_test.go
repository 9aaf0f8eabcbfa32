package keyspace

import (
	"encoding/binary"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

func TestADeletionFillsOneEntryOrIsRefused(t *testing.T) {
	t.Parallel()
	const keyBytes = 60_000
	const fit = maxWriteBytes / (rowsPerKey * (keyBytes + 32))
	head, rows := kv.KeyspaceHead("test"), memRows{at: 1}
	name := func(i int) []byte { return fmt.Appendf(nil, "%0*d", keyBytes, i) }
	for i := range fit + 1 {
		rows.log = append(rows.log, procedure.Change{
			Key: KeyRow(head, name(i)), Value: encode(&mvccpb.KeyValue{Lease: 1}), Version: 1,
		})
	}
	remove := func(keys int) procedure.Result {
		request := Encode(&pb.DeleteRangeRequest{Key: name(0), RangeEnd: name(keys)})
		p, err := Interpreter{}.Parse(head, request)
		if err != nil {
			t.Fatal(err)
		}
		return p.Run(rows)
	}
	if r := remove(fit); len(r.Rows) != 1+rowsPerKey*fit {
		t.Errorf("the largest deletion wrote %d rows: %v", len(r.Rows), codeOf(r.Answer).err())
	}
	// Earlier releases read only the first byte.
	r := remove(fit + 1)
	if len(r.Rows) > 0 || codeOf(r.Answer) != codeWriteTooLarge || r.Answer[0] != byte(codeTooLarge) {
		t.Errorf("a larger deletion wrote %d rows, with the response %v", len(r.Rows), r.Answer)
	}
}

func TestHeldResponsesAreBoundedAndReleased(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const room = 100
		var l LargeResponses
		data := make([]byte, 2*MaxLargeResponseBytes/room)
		for id := range uint64(room + 1) {
			if l.hold(id, data) != (id < room) {
				t.Fatalf("response %d, with %d bytes held", id, l.bytes)
			}
		}
		reference := binary.AppendUvarint(append(codeHeld.encode(), 0), uint64(len(data)))
		got, err := FetchLarge(reference, func(request []byte) ([]byte, error) {
			l.part(request[1:]) // an attempt whose response is lost
			return l.part(request[1:]), nil
		})
		if err != nil || len(got) != len(data) || !l.hold(room, data) {
			t.Errorf("fetched %d bytes, and %d are held: %v", len(got), l.bytes, err)
		}
		<-time.After(holdTimeout)
		if synctest.Wait(); l.bytes != 0 {
			t.Errorf("%d abandoned bytes are still held", l.bytes)
		}
	})
}
