package keyspace

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// UnknownTTL is the TTL in seconds of a lease that a migration knows only from its keys. Every
// attached key has a lease row, so that it also expires if the keyspace is restored from a backup.
const UnknownTTL = 60

// Apply returns the request that applies watch events of whole, consecutive revisions. The leader
// may apply only some of them, or none if the first is not new. The response has its revision.
func (m Migration) Apply(events []*mvccpb.Event) []byte {
	return m.Wrap(encodeAs(kindApply, &pb.WatchResponse{Events: events}))
}

// revisionBatch has one procedure for each revision, because history maps a revision to a version.
type revisionBatch struct {
	procedure.Procedure
	rest []procedure.Procedure
}

// Rest implements procedure.Batch.
func (b revisionBatch) Rest() []procedure.Procedure { return b.rest }

func parseApply(template *statement, message []byte) (procedure.Procedure, error) {
	r := &pb.WatchResponse{}
	if err := proto.Unmarshal(message, r); err != nil || len(r.Events) == 0 {
		return nil, errMalformed
	}
	var all []procedure.Procedure
	start := 0
	for i, e := range r.Events {
		if len(e.Kv.GetKey()) == 0 {
			return nil, errMalformed
		}
		if i+1 == len(r.Events) || r.Events[i+1].Kv.GetModRevision() != e.Kv.ModRevision {
			t, events := *template, r.Events[start:i+1]
			t.run = func(x *txn) proto.Message { return x.applyRevision(events) }
			all, start = append(all, &t), i+1
		}
	}
	return revisionBatch{all[0], all[1:]}, nil
}

// applyRevision applies the events of one revision. Each must be what the keyspace would have
// produced itself, so that a source with another history is noticed at once.
func (x *txn) applyRevision(events []*mvccpb.Event) proto.Message {
	switch revision := events[0].Kv.ModRevision; {
	case revision <= x.now.Revision: // a retry
		return x.now.migrationStatus()
	case revision != x.change():
		x.fail(codeDiverged)
	case x.full():
		x.fail(codeMigrationQuota)
	}
	for _, e := range events {
		switch old := x.key(e.Kv.Key); {
		case x.code != codeOK:
			return nil
		case e.Type == mvccpb.Event_PUT:
			x.applyPut(e.Kv, old)
		case old == nil:
			x.fail(codeDiverged)
		default:
			x.remove(old)
		}
	}
	return x.now.migrationStatus()
}

func (x *txn) applyPut(kv, old *mvccpb.KeyValue) {
	created := kv.ModRevision
	if old != nil {
		created = old.CreateRevision
	}
	switch {
	case kv.CreateRevision != created || kv.Version != old.GetVersion()+1:
		x.fail(codeDiverged)
	case !Fits(x.head, kv):
		x.fail(codeTooLarge)
	case old == nil:
		x.write(procedure.Row{Key: nameRow(x.head, kv.Key)})
	}
	if kv.Lease != 0 {
		key := LeaseRow(x.head, kv.Lease)
		if _, there := x.get(key); !there {
			x.write(procedure.Row{Key: key, Value: LeaseContent(kv.Lease, UnknownTTL).Value})
		}
	}
	x.attach(kv.Key, old.GetLease(), kv.Lease)
	x.write(procedure.Row{Key: KeyRow(x.head, kv.Key), Value: encode(kv)})
}
