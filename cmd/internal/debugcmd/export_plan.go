package debugcmd

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// An export must have every write that the node may have acknowledged, and its tables do not. So
// the export first brings the inspection's in-memory view up to date:
//
//   - It applies the rest of each Raft log, whether or not the node knows it to be committed, as a
//     loss-of-quorum recovery does.
//   - It turns the locks of committed transactions into versions.
//
// It then reads everything once, to learn which spans are readable.

// exportPlan says what an export writes.
type exportPlan struct {
	in       *store.Inspection
	readable []store.Span  // in order
	at       hlc.Timestamp // at or above every version
	report   exportReport
}

func planExport(ctx context.Context, in *store.Inspection) (*exportPlan, error) {
	p := &exportPlan{in: in, at: max(in.Identity().Bound, 1)}
	p.report.Missing, p.report.Incomplete = []spanNote{}, []spanNote{}
	replicas, complete, err := in.Replicas()
	if err != nil {
		return nil, err
	}
	complete = complete && !in.LostWrites()
	for _, r := range replicas {
		if err := p.catchUp(ctx, r); err != nil {
			return nil, err
		}
	}
	if err := p.resolveLocks(replicas); err != nil {
		return nil, err
	}
	rest := allKeys()
	for _, r := range replicas {
		sp := r.Span().Intersect(rest) // only damage can make replicas overlap
		if sp.Empty() {
			continue
		}
		before := store.Span{Start: rest.Start, End: sp.Start}
		if err := p.addUnowned(ctx, before, complete); err != nil {
			return nil, err
		}
		if err := p.add(ctx, sp); err != nil {
			return nil, err
		}
		rest.Start = sp.End
	}
	return p, p.addUnowned(ctx, rest, complete)
}

func (p *exportPlan) missing(sp store.Span, reason string) {
	if !sp.Empty() {
		p.report.Missing = append(p.report.Missing, spanNote{spanOf(sp), reason})
	}
}

func (p *exportPlan) incomplete(sp store.Span, format string, args ...any) {
	note := spanNote{spanOf(sp), fmt.Sprintf(format, args...)}
	p.report.Incomplete = append(p.report.Incomplete, note)
}

// catchUp applies the writes in a replica's log, and notes any doubt about the result.
func (p *exportPlan) catchUp(ctx context.Context, r *store.InspectedReplica) error {
	d, id := r.Descriptor, r.Descriptor.GetRangeId()
	switch consistent, err := p.in.Consistent(r); {
	case r.Diverged:
		p.incomplete(r.Span(), "r%d has diverged from its other replicas", id)
	case !consistent && !store.IsDiskError(err):
		p.incomplete(r.Span(), "r%d does not match its fingerprint, so writes are missing", id)
	case p.in.LostWrites():
		p.incomplete(r.Span(), "r%d may lack its latest writes", id)
	}
	next, left := r.Applied.GetIndex()+1, 0
	// A frozen range rejects writes, and the entries that end the freeze cannot be applied here.
	stopped := r.Applied == nil || d.GetMerge().GetPhase() == metapb.MergePhase_MERGE_PHASE_FROZEN
	err := p.in.Entries(r, next, func(e *raftpb.Entry) error {
		stopped, next = stopped || e.GetIndex() != next, e.GetIndex()+1
		if e.GetType() != raftpb.EntryNormal || len(e.GetData()) == 0 {
			return ctx.Err() // it changes no keys
		}
		h, body, err := logentry.Decode(e.GetData())
		switch {
		case err == nil && h.Term != ids.Term(e.GetTerm()): // every replica rejects it
		case err == nil && (h.Kind == logentry.Barrier || h.Kind == logentry.GCThreshold):
		case stopped || err != nil || h.Kind != logentry.Write:
			stopped, left = true, left+1
		case h.Bounds == descriptor.BoundsHash(d):
			return p.in.Apply(body)
		}
		return ctx.Err()
	})
	if left > 0 {
		p.incomplete(r.Span(), "the log of r%d ends with %s that cannot be applied offline, after a split, a merge or damage",
			id, humanize.Plural(left, "change"))
	}
	return err
}

// resolveLocks writes the versions of the transactions whose commit records, or all of whose
// staged locks, are on this node.
func (p *exportPlan) resolveLocks(replicas []*store.InspectedReplica) error {
	type txn struct{ client, sequence uint64 }
	outcomes := map[txn]mvcc.Record{}
	var locks []mvcc.Lock
	for _, r := range replicas {
		own, records, err := p.in.Txns(r.Span())
		if err != nil {
			p.incomplete(r.Span(), "the unfinished transactions of r%d are unreadable", r.Descriptor.GetRangeId())
			continue
		}
		locks = append(locks, own...)
		for _, record := range records {
			outcomes[txn{record.Identity.Client, record.Identity.Sequence}] = record
		}
	}
	for _, record := range mvcc.ImplicitCommits(locks) {
		id := txn{record.Identity.Client, record.Identity.Sequence}
		if _, decided := outcomes[id]; !decided {
			outcomes[id] = record
		}
	}
	txnOf := func(l mvcc.Lock) txn {
		return txn{l.Version.Identity.Client, l.Version.Identity.Sequence}
	}
	for _, l := range locks {
		if l.CommittedAt != 0 { // the anchor may have deleted its record
			outcomes[txnOf(l)] = mvcc.Record{Committed: true, At: l.CommittedAt}
		}
	}
	slices.SortFunc(locks, func(a, b mvcc.Lock) int {
		return cmp.Compare(outcomes[txnOf(a)].At, outcomes[txnOf(b)].At)
	})
	for _, l := range locks {
		record, known := outcomes[txnOf(l)]
		if !known {
			p.report.UnresolvedLocks++
		}
		// A lock above the commit timestamp comes from a late duplicate of its request.
		if !record.Committed || l.At > record.At {
			continue
		}
		if err := p.in.Commit(&l, record.At); err != nil {
			return err
		}
	}
	return nil
}

// add plans to export the readable keys of a span.
func (p *exportPlan) add(ctx context.Context, sp store.Span) error {
	unreadable, err := p.in.Versions(sp, false, func(_ []byte, v mvcc.Version) error {
		p.at = max(p.at, v.Timestamp)
		return ctx.Err()
	})
	for _, gap := range append(unreadable, store.Span{Start: sp.End, End: sp.End}) {
		if before := (store.Span{Start: sp.Start, End: gap.Start}); !before.Empty() {
			p.readable = append(p.readable, before)
		}
		p.missing(gap, "unreadable")
		sp.Start = gap.End
	}
	return err
}

// addUnowned handles a span that no readable descriptor covers. If damage may hide descriptors, any
// keys in it are exported anyway.
func (p *exportPlan) addUnowned(ctx context.Context, sp store.Span, allKnown bool) error {
	if allKnown {
		p.missing(sp, "not on this node")
		return nil
	}
	found := store.Span{Start: sp.End, End: sp.End}
	first := true
	_, err := p.in.Versions(sp, false, func(key []byte, _ mvcc.Version) error {
		if first {
			found, first = store.Span{Start: bytes.Clone(key)}, false
		}
		found.End = append(append(found.End[:0], key...), 0)
		return ctx.Err()
	})
	const reason = "unreadable, or not on this node"
	p.missing(store.Span{Start: sp.Start, End: found.Start}, reason)
	if err == nil && !found.Empty() {
		p.incomplete(found, "the records of its replicas are unreadable")
		err = p.add(ctx, found)
	}
	p.missing(store.Span{Start: found.End, End: sp.End}, reason)
	return err
}
