package client

import (
	"bytes"
	"context"
	"slices"
	"sort"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A read-only transaction needs no validation if all its reads were current at one moment
// (client/core/txn_snapshot.go). Otherwise its commit refreshes them. After a conflict, the client
// holds and checks what the attempt has read, and runs the function again at that snapshot.
//
// If the function then reads other keys, and they too have changed, the next snapshot is checked
// for their whole ranges as well. That set only grows, so the retries end.

// snapshot is a read timestamp, and what is known about it.
type snapshot struct {
	at      hlc.Timestamp // 0 if there is no snapshot
	current []kv.Check    // the keys and spans in which it was up to date, as from core.Union
	stamps  kv.Stamps     // saved before that moment
}

// ReadOnly declares that a transaction will not write. Its first GetAll then holds the keys if
// necessary, like Client.GetAll, so that the function need not run again.
func (internalFuncs) ReadOnly(tx *Tx) { tx.readOnly = true }

// IsCurrentFor reports whether a transaction's snapshot is known to have been up to date for some
// keys and spans, whether or not it has read them.
func (internalFuncs) IsCurrentFor(tx *Tx, checks []kv.Check) bool {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	outside := func(c kv.Check) bool { return !core.Contains(tx.current, c) }
	return !slices.ContainsFunc(checks, outside)
}

// adopt sets the snapshot from the response to the transaction's first read.
func (tx *Tx) adopt(at hlc.Timestamp, first *kv.Request, r *kv.Response) {
	var current []kv.Check
	if r.Ahead.Current {
		current = []kv.Check{{Key: first.Key, End: first.End}}
	} else if r.Exactness() != 0 {
		tx.c.env.WithCore(func(k *core.Core, _ time.Duration) {
			if span, ok := k.ExactSpan(first, r.Exactness()); ok {
				current = []kv.Check{span}
			}
		})
	}
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.at, tx.current = at, current
}

// stampsFor returns the Stamps of a read at a snapshot, which is 0 for the first read.
func (r Reader) stampsFor(at hlc.Timestamp) *kv.Stamps {
	if at != 0 && !r.checked {
		return nil
	}
	return &r.tx.stamps
}

// isQuiet reports whether all reads were current at one moment. REQUIRES: mu is held.
func (tx *Tx) isQuiet() bool {
	outside := func(c kv.Check) bool { return !core.Contains(tx.current, c) }
	for _, b := range tx.batches {
		if !b.quiet && slices.ContainsFunc(b.keys, outside) {
			return false
		}
	}
	for k, read := range tx.reads {
		if !read.quiet && outside(kv.Check{Key: []byte(k)}) {
			return false
		}
	}
	for i, span := range tx.spans {
		if !tx.quietSpans[i] && outside(span) {
			return false
		}
	}
	return true
}

// findSnapshot gives the next attempt a snapshot that is current for all reads so far. If that is
// refused, there is none, and the function's own reads will report why. fit may widen the spans.
func (s *retryState) findSnapshot(ctx context.Context, fit func([]kv.Check) []kv.Check) error {
	before := s.checked
	added := slices.DeleteFunc(slices.Clone(s.reads),
		func(c kv.Check) bool { return core.Contains(before, c) })
	choices := []func(context.Context, []kv.Check) []kv.Check{
		s.c.wholeRanges, s.c.permittedSpans,
		func(context.Context, []kv.Check) []kv.Check { return nil },
	}
	if before == nil {
		choices = choices[len(choices)-1:]
	}
	s.snapshot, s.checked = snapshot{}, nil
	for _, widen := range choices {
		spans, stamps := fit(core.Union(before, added, widen(ctx, added))), new(kv.Stamps)
		r, cause := s.c.env.Do(ctx, &kv.Request{
			Verb: kv.VerbNodeRead, Flags: kv.FlagKeysOnly, Key: spans[0].Key, Checks: spans,
			Stamps: stamps, Age: s.age,
		})
		switch r.Code {
		case kv.CodeOK:
			s.snapshot, s.checked = snapshot{r.Timestamp, spans, *stamps}, spans
			return nil
		case kv.CodeUnavailable:
			s.checked, s.waitedFor = before, r.Message
			return cause
		}
	}
	return nil
}

// wholeRanges returns the ranges of user keys and spans.
func (c *txnRunner) wholeRanges(_ context.Context, reads []kv.Check) (spans []kv.Check) {
	c.env.WithCore(func(k *core.Core, _ time.Duration) {
		for _, read := range reads {
			if read.Key[0] == kv.UserPrefix {
				spans = append(spans, k.WholeRanges(read))
			}
		}
	})
	return spans
}

// permittedSpans is wholeRanges for a user who may read only parts of them. Permissions are granted
// for prefixes, so it searches for the shortest readable prefix of each key, and of each span's
// bounds.
func (c *txnRunner) permittedSpans(ctx context.Context, reads []kv.Check) (spans []kv.Check) {
	for _, read := range reads {
		for _, key := range [][]byte{read.Key, read.End} {
			point := kv.Check{Key: key}
			if len(key) == 0 || key[0] != kv.UserPrefix || core.Contains(spans, point) {
				continue
			}
			whole := c.wholeRanges(ctx, []kv.Check{point})[0]
			prefix := func(n int) kv.Check {
				return kv.Check{
					Key: slices.MaxFunc([][]byte{whole.Key, key[:n+1]}, bytes.Compare),
					End: slices.MinFunc([][]byte{whole.End, PrefixEnd(key[:n+1])}, bytes.Compare),
				}
			}
			n := sort.Search(len(key), func(n int) bool { return c.mayRead(ctx, prefix(n)) })
			if n < len(key) {
				spans = core.Union(spans, []kv.Check{prefix(n)})
			}
		}
	}
	return spans
}

// mayRead reports whether nodes accept a scan of a span within one range.
func (c *txnRunner) mayRead(ctx context.Context, span kv.Check) bool {
	r, _ := c.env.Do(ctx, &kv.Request{
		Verb: kv.VerbScan, Flags: kv.FlagKeysOnly, Key: span.Key, End: span.End, Limit: 1,
		Ahead: kv.ReadAhead{Unchecked: true},
	})
	return r.Code == kv.CodeOK
}

// coarsen returns spans that cover the sorted checks, and fit into a plumbing.Retry. It joins the
// most similar neighbours first, which most likely share a range and a permission.
func coarsen(checks []kv.Check) []kv.Check {
	const longest = plumbing.MaxRetryBytes / 8
	all := core.Commit{Reads: slices.Clone(checks)}
	for i, c := range checks {
		if end := core.EndOf(c); len(end) > longest {
			all.Reads[i].End = PrefixEnd(end[:longest-1])
		}
		all.Reads[i].Key = c.Key[:min(len(c.Key), longest)]
	}
	for spans := core.Union(all.Footprint()); ; {
		size, best, shared := 0, 0, -1
		for i, c := range spans {
			size += len(c.Key) + len(c.End)
			if i == 0 {
				continue
			}
			if n := commonPrefix(spans[i-1].Key, c.Key); n > shared {
				best, shared = i, n
			}
		}
		if size <= plumbing.MaxRetryBytes {
			return spans
		}
		spans[best-1].End = core.EndOf(spans[best])
		spans = slices.Delete(spans, best, best+1)
	}
}

func commonPrefix(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}
