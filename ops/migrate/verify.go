package migrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Both sides are compared while they change, so that little is left to do at the cutover. Each
// comparison reads the keyspace, and then the source at the revision that the keyspace reported. It
// never needs an old revision, which the source might compact during a long scan.
//
// MigrationRecord.Verified = V means that each key, present or not, was equal on both sides at some
// revision at or after its last change up to V. A full scan that starts at V establishes that, and
// comparing the keys that changed in (V, W] extends it to W. When V is the last revision of both
// sides, they are equal.

const (
	// scanKeys bounds a page of the full scan. Its bytes are bounded by keyspace.PageBytes.
	scanKeys = 1000
	// keysPerRead is half of etcd's default for --max-txn-ops.
	keysPerRead = 64
	// concurrentReads lets the comparison keep up with a busy source that is far away.
	concurrentReads = 16
	// maxCompared bounds the keys that one pass remembers to avoid comparing them twice.
	maxCompared = 100_000
)

// ErrDifferent means that the keyspace and the source differ at the same revision.
var ErrDifferent = errors.New("the keyspace differs from the source")

var errHistoryLost = errors.New("the keyspace has lost history that was not verified: add --reload to start from a new snapshot")

// fullScan is the position of the first comparison, which continues in the next session.
type fullScan struct {
	from int64  // the keyspace's revision when it began
	next []byte // nil before it begins
}

// verify advances m.record.Verified to the keyspace's revision. It does less if the keyspace lags
// behind the source's compaction.
func (m *migrator) verify(ctx context.Context, source *member) (err error) {
	verified := m.record.Verified
	if verified == 0 {
		verified, err = m.compareAll(ctx, source)
	}
	if err == nil {
		verified, err = m.compareChanges(ctx, source, verified, m.applied.Load())
	}
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		err = nil
	}
	if err != nil || verified <= m.record.Verified {
		return err
	}
	m.record.Verified = verified
	return m.saveRecord(ctx)
}

// compareAll compares all keys, and returns the revision at which it began.
func (m *migrator) compareAll(ctx context.Context, source *member) (int64, error) {
	if m.scan.next == nil {
		m.scan = fullScan{from: m.applied.Load(), next: []byte{0}}
	}
	for {
		ours := &pb.RangeResponse{}
		r := &pb.RangeRequest{Key: m.scan.next, RangeEnd: []byte{0}, Limit: -scanKeys}
		if err := m.query(ctx, r, ours); err != nil {
			return 0, err
		}
		if ours.More {
			r.RangeEnd = append(bytes.Clone(ours.Kvs[len(ours.Kvs)-1].Key), 0)
		}
		r.Revision, r.Limit = ours.Header.Revision, int64(len(ours.Kvs))+1
		theirs, err := source.read(ctx, r)
		if err != nil {
			return 0, err
		}
		if err := compare(ours.Kvs, theirs.Kvs, r.Revision); err != nil {
			return 0, err
		}
		if !ours.More {
			return m.scan.from, nil
		}
		m.scan.next = r.RangeEnd
	}
}

// compareChanges compares at least the keys that changed in (after, last]. It returns the revision
// up to which it has done so, also with an error.
func (m *migrator) compareChanges(
	ctx context.Context, source *member, after, last int64,
) (int64, error) {
	compared := map[string]bool{} // each at a revision that is at least last
	for after < last {
		page := &pb.WatchResponse{}
		r := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: after + 1}
		if err := m.query(ctx, r, page); err != nil {
			return after, err
		}
		if page.CompactRevision != 0 { // only a migration compacts, and never above Verified
			return after, errHistoryLost
		}
		if len(compared) > maxCompared {
			clear(compared)
		}
		var keys [][]byte
		for _, e := range page.Events {
			if !compared[string(e.Kv.Key)] {
				compared[string(e.Kv.Key)], keys = true, append(keys, e.Kv.Key)
			}
		}
		group, comparing := errgroup.WithContext(ctx)
		group.SetLimit(concurrentReads)
		for some := range slices.Chunk(keys, keysPerRead) {
			group.Go(func() error { return m.compareKeys(comparing, source, some) })
		}
		if err := group.Wait(); err != nil {
			return after, err
		}
		after = min(page.Header.Revision, last)
	}
	return after, nil
}

func (m *migrator) compareKeys(ctx context.Context, source *member, keys [][]byte) error {
	ours, theirs := &pb.TxnResponse{}, &pb.TxnResponse{}
	err := m.query(ctx, gets(keys, 0), ours)
	if err == nil {
		theirs, err = source.readKeys(ctx, keys, ours.Header.Revision)
	}
	if len(keys) > 1 && (errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) ||
		errors.Is(err, rpctypes.ErrGRPCTooManyOps) || status.Code(err) == codes.ResourceExhausted) {
		if err := m.compareKeys(ctx, source, keys[:len(keys)/2]); err != nil {
			return err
		}
		return m.compareKeys(ctx, source, keys[len(keys)/2:])
	}
	if err != nil {
		return err
	}
	return compare(found(ours), found(theirs), ours.Header.Revision)
}

func found(r *pb.TxnResponse) (list []*mvccpb.KeyValue) {
	for _, op := range r.Responses {
		list = append(list, op.GetResponseRange().GetKvs()...)
	}
	return list
}

// compare compares every field of two lists of keys.
func compare(ours, theirs []*mvccpb.KeyValue, revision int64) error {
	i := 0
	for i < min(len(ours), len(theirs)) && proto.Equal(ours[i], theirs[i]) {
		i++
	}
	if i == max(len(ours), len(theirs)) {
		return nil
	}
	if i == len(ours) {
		ours = theirs
	}
	return different(revision, fmt.Sprintf("near the key %.80q", ours[i].Key))
}

func different(revision int64, how string) error {
	return fmt.Errorf("%w at revision %d, %s: check --from, and that the source's members agree (etcdctl endpoint hashkv --cluster); then add --reload to start from a new snapshot", ErrDifferent, revision, how)
}

func (m *migrator) compareCounts(ctx context.Context, source *member) error {
	ours := &pb.RangeResponse{}
	r := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}
	if err := m.query(ctx, r, ours); err != nil {
		return err
	}
	r.Revision = ours.Header.Revision
	theirs, err := source.read(ctx, r)
	if err == nil && ours.Count != theirs.Count {
		return different(r.Revision, fmt.Sprintf("with %d keys instead of %d", ours.Count, theirs.Count))
	}
	return err
}

// checkSameHistory checks that the source has the keyspace's last revision. The cluster ID is not
// enough, because etcd derives it from its flags: it survives a restore or the loss of all data.
func (m *migrator) checkSameHistory(
	ctx context.Context, source *member, s *metapb.MigrationStatus,
) error {
	revision, err := source.revision(ctx)
	if err != nil {
		return err
	}
	if revision < s.Revision {
		return sourceBehind(revision, s.Revision)
	}
	_, err = m.compareChanges(ctx, source, max(s.Revision-1, s.Compacted), s.Revision)
	if err == nil || errors.Is(err, errHistoryLost) { // the running process may have compacted
		err = m.compareCounts(ctx, source)
	}
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil // the watch will report it, unless it needs only the next revision
	}
	return err
}

func sourceBehind(source, ours int64) error {
	return fmt.Errorf("the source is at revision %d, but the keyspace has copied revision %d, so the source was restored or replaced: check --from, then add --reload to start from a new snapshot", source, ours)
}
