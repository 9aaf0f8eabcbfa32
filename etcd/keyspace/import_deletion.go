package keyspace

import (
	"cmp"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A watch may start at the compaction revision. After an import, that revision's puts are derived
// from the keys, but its deletions are unknown. If it had any, the watch must fail instead of
// skipping them. A compaction cannot ensure that while the revision is the current one, so
// MigrationRecord.MinCompaction marks it.

// MarkDeletion adds to a FinishImport request that its revision deleted keys.
func MarkDeletion(finish *pb.RangeResponse) { finish.Count = 1 }

// recordDeletion stores the mark of a FinishImport request, unless the revision was raised.
func (x *txn) recordDeletion(finish *pb.RangeResponse) {
	if finish.Count != 0 && finish.Header.Revision == x.now.Revision {
		record := cmp.Or(x.record(), &metapb.MigrationRecord{})
		record.MinCompaction = x.now.Revision + 1
		x.setRecord(record)
	}
}

// lacksDeletions reports whether the history lacks deletions of the compaction revision.
func (q *query) lacksDeletions() bool {
	x := &txn{statement: &statement{head: q.head}, rows: q.past.At(q.past.Now())}
	return x.record().GetMinCompaction() == q.now.Compacted+1
}
