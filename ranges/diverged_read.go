package ranges

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// This file reads a replica's raw contents, so that an administrator can choose a survivor and
// salvage newer data from the other replicas before they are deleted. The data is not guaranteed to
// have been committed.
//
// The contents include unapplied log entries, because a leader acknowledges a write before its
// followers learn that it is committed.

const (
	// dumpPageBytes is the size at which a page is closed; a larger value gets a page of
	// its own.
	dumpPageBytes = 1 << 20
	dumpPageRows  = 10_000
	// maxUnappliedBytes limits how much of a log is read in one call.
	maxUnappliedBytes = 64 << 20
)

// ReadReplica returns a page of the newest versions in the local replica of a range, in key order,
// starting after the given key. It reads from disk.
func (t *Table) ReadReplica(id ids.RangeID, after []byte) (*adminpb.ReadCopyReply, error) {
	return t.readReplica(id, after, readPage)
}

// ReadIntents is like ReadReplica, for transaction locks and commit records.
func (t *Table) ReadIntents(id ids.RangeID, after []byte) (*adminpb.ReadCopyReply, error) {
	return t.readReplica(id, after, readIntents)
}

func (t *Table) readReplica(
	id ids.RangeID, after []byte,
	read func(r mvcc.Reader, start, end []byte) (*adminpb.ReadCopyReply, error),
) (page *adminpb.ReadCopyReply, err error) {
	r := t.replica(id)
	if r == nil || r.descriptor() == nil {
		return nil, fmt.Errorf("read the replica of %v: %w", id, ErrNoReplica)
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("read the replica of %v: %w", id, err)
		}
	}()
	s := r.state.Load()
	var tail [][]byte
	if t.diverged.get(id) != nil { // halted, so its log and applied state are stable
		if tail, _, err = t.unappliedWrites(id, s); err != nil {
			return nil, err
		}
	}
	view, err := t.cfg.Store.State().With(tail)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, view.Close()) }()
	start := s.desc.GetStart()
	if bytes.Compare(after, start) >= 0 {
		start = append(bytes.Clone(after), 0)
	}
	if bytes.Compare(start, s.desc.GetEnd()) >= 0 {
		return &adminpb.ReadCopyReply{}, nil
	}
	if page, err = read(view, start, s.desc.GetEnd()); page != nil {
		page.Threshold = uint64(s.threshold)
	}
	return page, err
}

func readPage(r mvcc.Reader, start, end []byte) (page *adminpb.ReadCopyReply, err error) {
	it, err := r.NewIter(&pebble.IterOptions{
		LowerBound: mvcc.AppendKey(nil, start, 0),
		UpperBound: mvcc.AppendKey(nil, end, 0),
		KeyTypes:   pebble.IterKeyTypePointsOnly,
	})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, it.Close()) }()
	page = &adminpb.ReadCopyReply{}
	for size, ok := 0, it.First(); ok; ok = it.NextPrefix() {
		if size >= dumpPageBytes || len(page.Rows) >= dumpPageRows {
			page.More = true
			return page, nil
		}
		key, ts, isVersion := mvcc.DecodeKey(it.Key())
		if !isVersion {
			return nil, mvcc.ErrCorrupt
		}
		raw, err := it.ValueAndErr()
		if err != nil {
			return nil, err
		}
		v, err := mvcc.DecodeValue(raw)
		if err != nil {
			return nil, err
		}
		page.Rows = append(page.Rows, &adminpb.CopyRow{
			Key: bytes.Clone(key), Version: uint64(ts), Value: bytes.Clone(v.Value),
			Deleted: v.Tombstone, Expiry: v.Expiry,
		})
		size += len(key) + len(v.Value)
	}
	return page, it.Error()
}

// readIntents returns a page of intents. It never splits one key's intents across pages, because
// the next page starts after a key.
func readIntents(r mvcc.Reader, start, end []byte) (*adminpb.ReadCopyReply, error) {
	locks, records, err := mvcc.Txns(r, start, end)
	if err != nil {
		return nil, err
	}
	var all []*adminpb.CopyIntent
	for _, l := range locks {
		v := l.Version
		all = append(all, &adminpb.CopyIntent{
			Key: l.Key, Client: v.Identity.Client, Sequence: v.Identity.Sequence,
			Timestamp: uint64(l.At), Value: v.Value, Deleted: v.Tombstone, Expiry: v.Expiry,
			Adds: l.Shared,
		})
		if l.CommittedAt != 0 { // the anchor may have deleted its record
			records = append(records, mvcc.Record{
				Anchor: l.Key, Identity: v.Identity, Committed: true, At: l.CommittedAt,
			})
		}
	}
	for _, rec := range records {
		if rec.Committed {
			all = append(all, &adminpb.CopyIntent{
				Key: rec.Anchor, Client: rec.Identity.Client, Sequence: rec.Identity.Sequence,
				Timestamp: uint64(rec.At), CommitRecord: true,
			})
		}
	}
	slices.SortStableFunc(all, func(a, b *adminpb.CopyIntent) int {
		return bytes.Compare(a.GetKey(), b.GetKey())
	})
	size := 0
	for i, intent := range all {
		full := size >= dumpPageBytes || i >= dumpPageRows
		if full && !bytes.Equal(intent.GetKey(), all[i-1].GetKey()) {
			return &adminpb.ReadCopyReply{Intents: all[:i], More: true}, nil
		}
		size += len(intent.GetKey()) + len(intent.GetValue())
	}
	return &adminpb.ReadCopyReply{Intents: all}, nil
}

// unappliedEntries returns the log entries after the applied index.
func (t *Table) unappliedEntries(id ids.RangeID, s *state) ([]*raftpb.Entry, error) {
	log, err := t.cfg.Store.Log().Group(id)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	last, err := log.LastIndex()
	if err != nil || last <= uint64(s.applied) {
		return nil, err
	}
	return log.Entries(uint64(s.applied)+1, last+1, maxUnappliedBytes)
}

// unappliedWrites returns the unapplied writes in the log of a halted or retired replica, and the
// state after applying them. The bounds and membership stay unchanged: splits and membership
// changes only determine which later writes are accepted. An absorb entry needs another range's
// replica, so it and all later entries are omitted.
func (t *Table) unappliedWrites(
	id ids.RangeID, s *state,
) (writes [][]byte, with *state, err error) {
	entries, err := t.unappliedEntries(id, s)
	if err != nil {
		return nil, nil, err
	}
	copied, logged := *s, *s // logged also tracks descriptor changes
	for _, e := range entries {
		h, body, err := decodeEntry(e)
		if err != nil {
			return nil, nil, err
		}
		if h.Kind != 0 && logged.sameHistory(h) && logged.accepts(h, ids.Term(e.GetTerm()), false) {
			if h.Kind == logentry.Absorb {
				break
			}
			if err := logged.applyMetadata(h.Kind, body); err != nil {
				return nil, nil, err
			}
			if h.Kind == logentry.Write {
				writes = append(writes, body)
				copied.data.Add(h.Delta)
			}
		}
		copied.applied, copied.term = ids.Index(e.GetIndex()), ids.Term(e.GetTerm())
	}
	copied.threshold, copied.mode, copied.spans = logged.threshold, logged.mode, logged.spans
	return writes, &copied, nil
}

// decodeEntry decodes a Raft entry of any type. An empty entry has kind 0.
func decodeEntry(e *raftpb.Entry) (h logentry.Header, body []byte, err error) {
	data := e.GetData()
	if e.GetType() == raftpb.EntryConfChangeV2 {
		cc := &raftpb.ConfChangeV2{}
		if err := proto.Unmarshal(data, cc); err != nil {
			return h, nil, fmt.Errorf("decode configuration change: %w", err)
		}
		data = cc.GetContext()
	}
	if len(data) == 0 {
		return h, nil, nil
	}
	return logentry.Decode(data)
}

// applyMetadata applies an entry's descriptor, mode and GC threshold changes to s.
func (s *state) applyMetadata(k logentry.Kind, body []byte) (err error) {
	switch k {
	case logentry.Split:
		s.desc, _, _, err = logentry.DecodeSplit(body)
		s.bounds = descriptor.BoundsHash(s.desc)
	case logentry.Replicas:
		s.desc, err = logentry.DecodeReplicas(body)
	case logentry.MergeMark:
		s.desc = descriptor.Clone(s.desc)
		s.desc.Generation++
		s.desc.Merge, err = logentry.DecodeMergeMark(body)
	case logentry.Mode:
		err = s.applyMode(body)
	case logentry.ClosedSpan:
		err = s.applySpan(body)
	case logentry.GCThreshold:
		var to hlc.Timestamp
		to, err = logentry.DecodeThreshold(body)
		s.threshold = max(s.threshold, to)
	}
	return err
}

// Within returns the local ranges that overlap a span, in key order.
func (t *Table) Within(start, end []byte) []ids.RangeID {
	return t.listWithin(start, end, math.MaxInt,
		func(*state) bool { return true }, func(*dormant.Entry) bool { return true })
}

// replicasWithin returns the loaded replicas that overlap a span, except that of range id.
func (t *Table) replicasWithin(id ids.RangeID, start, end []byte) (list []*Replica) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	t.mu.spans.visit(start, end, func(r *Replica) bool {
		if r.id != id {
			list = append(list, r)
		}
		return true
	})
	return list
}
