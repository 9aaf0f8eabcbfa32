package client

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// retryState tracks a transaction's failed attempts and its reservations.
//
// After a conflict, the transaction reserves the contended key, waiting in that key's queue, before
// it retries. If it keeps conflicting on different keys, it reserves everything that it reads and
// writes. It does so range by range in key order, which rules out deadlock.
type retryState struct {
	c         *txnRunner
	key       []byte     // the internal key of the last conflict; nil if unknown
	footprint []kv.Check // the keys and spans that the last attempt read or wrote
	writes    []kv.Op    // the last attempt's writes, sorted
	unlocked  []kv.Op    // those of them that needed no locks
	reads     []kv.Check // the spans that it read, and the keys that it only read
	blocked   [][]byte   // its contended keys that it wrote blindly
	shared    bool       // see core.Commit.Shared
	conflicts int
	timeouts  int           // commits that were aborted without a conflict
	ran       time.Duration // duration of the last attempt
	overruns  int           // consecutive attempts that ran longer than their reservation
	outlives  int           // attempts whose snapshot was garbage collected
	ticket    uint64
	reserved  [][]byte // one key from each range in which it holds a reservation
	waitedFor string   // why a reservation was still pending when the context ended

	age      hlc.Timestamp  // see core.Commit.Age
	unshared map[string]int // how often each key was in core.Commit.Unshared

	readOnly bool       // the last attempt wrote nothing
	checked  []kv.Check // what its snapshots have been checked for; see findSnapshot
	snapshot snapshot   // for the next attempt
	certify  bool       // see Tx.view
	movesOn  bool       // see MovesOn

	remote   bool // another process makes the reads
	request  kv.SingleUse
	recorded bool // the condition on a request record or guard has failed
}

const (
	// conflictsAtOneKey is the number of conflicts after which a transaction with spans or many
	// keys reserves all of them. Until then it reserves only the contended key, and so delays only
	// that key's writers.
	conflictsAtOneKey = 6
	// timeAtOneKey ends that phase sooner if attempts are slow. Over a long link, so many of them
	// would use up the caller's timeout.
	timeAtOneKey = 1500 * time.Millisecond
	// A transaction with at most fewKeys keys reserves all of them after its first conflict. If it
	// queued for just one, the transactions queued on its other keys would keep overtaking it.
	fewKeys = 16
	// maxOverruns limits both the consecutive attempts that run longer than their reservation and
	// the total attempts whose snapshot is garbage collected.
	maxOverruns = 3
	// maxSharedRetries is how often an addition that needs an exclusive lock queues in shared mode
	// all the same. When a counter expires, all of its additions need one until the old locks are
	// gone, but only the first does after that. If all reserved exclusively, they would take turns.
	maxSharedRetries = 4
)

// MovesOn declares that a retry of the transaction will choose other keys, as a worker does that
// has lost a job. To queue for the lost keys would delay it and their winner in vain, so it only
// backs off. If it keeps conflicting, it queues after all, which ensures progress.
func (internalFuncs) MovesOn(tx *Tx) { tx.movesOn = true }

// queues reports whether the transaction reserves keys before it retries.
func (s *retryState) queues() bool { return !s.movesOn || s.conflicts > conflictsAtOneKey }

// wantsAll reports whether the transaction should reserve every key and span that it reads or
// writes.
func (s *retryState) wantsAll() bool {
	few := len(s.footprint) <= fewKeys &&
		!slices.ContainsFunc(s.footprint, func(c kv.Check) bool { return len(c.End) > 0 })
	return len(s.footprint) > 0 &&
		(few || s.conflicts > conflictsAtOneKey || s.wantsAllEarly())
}

// wantsAllEarly reports whether a slow transaction should reserve all its keys and spans before
// conflictsAtOneKey. The API's retry token has no durations, so the last attempt stands for all.
func (s *retryState) wantsAllEarly() bool {
	// An attempt that outlasts its reservation would block all writers in vain.
	if s.ran >= kv.MaxTurn {
		return false
	}
	// If the user may only read one of the keys, reserving all yields a brief reservation, which is
	// too short for a slow attempt. Every other retry therefore reserves the contended key.
	return s.conflicts%2 == 0 && time.Duration(s.conflicts)*s.ran > timeAtOneKey
}

// queueHead returns the start of a scanned span in which the transaction deletes a key, like the
// consumer of a queue, or nil. The winner has probably deleted the same key, so reserving that
// would not keep the transaction's turn. All consumers validate the start, and no producer writes
// it.
func (s *retryState) queueHead() []byte {
	if len(s.footprint) > fewKeys {
		return nil
	}
	for _, span := range s.reads {
		if at, _ := findOp(s.writes, span.Key); at < len(s.writes) && s.writes[at].Delete &&
			bytes.Compare(s.writes[at].Key, span.End) < 0 {
			return span.Key
		}
	}
	return nil
}

// choices returns what to reserve for the next attempt. Each entry is the fallback if the one
// before is refused, for example because the user may only read some of its keys.
func (s *retryState) choices() (choices [][]kv.Check) {
	if !s.queues() {
		return nil
	}
	if s.wantsAll() {
		choices = append(choices, s.footprint)
	}
	var contended []kv.Check
	if s.key != nil {
		contended = []kv.Check{{Key: s.key}}
	}
	if head := s.queueHead(); head != nil {
		both := core.Commit{Reads: append([]kv.Check{{Key: head}}, contended...)}
		choices = append(choices, both.Footprint())
	}
	if contended != nil {
		choices = append(choices, contended)
	}
	return choices
}

// hopeless returns an error if further retries are unlikely to succeed.
func (s *retryState) hopeless() error {
	if s.overruns < maxOverruns {
		return nil
	}
	return &Error{Verb: txnVerb, Kind: ErrUnavailable, Detail: fmt.Sprintf(
		"conflicted %d times, and nothing was written: keys stay reserved for at most %v, but an attempt takes %v; do the slow work before the transaction, or under a lock",
		s.conflicts, kv.MaxTurn, s.ran.Round(time.Millisecond))}
}

// outlived records that an attempt's snapshot was garbage collected while it ran, and returns an
// error if that keeps happening.
func (s *retryState) outlived(function time.Duration) error {
	if s.outlives++; s.outlives < maxOverruns {
		return nil
	}
	return &Error{Verb: txnVerb, Kind: ErrUnavailable, Detail: fmt.Sprintf(
		"%d attempts ran longer than old versions are kept (--gc-window), the last for %v, and nothing was written; do the slow work before the transaction",
		s.outlives, function.Round(time.Millisecond))}
}

// gaveUp returns the error for a transaction whose wait for a retry was cut short.
func (s *retryState) gaveUp(cause error) error {
	return &Error{
		Verb: txnVerb, Kind: ErrUnavailable, Cause: cause,
		Detail: causeText(cause) + "; " + s.failures() + "; nothing was written",
	}
}

// failures summarizes why the attempts so far have failed.
func (s *retryState) failures() string {
	var causes []string
	if conflicts := s.conflicts - s.outlives; conflicts > 0 {
		causes = append(causes, fmt.Sprintf("conflicted %d times", conflicts))
	}
	if s.outlives > 0 {
		causes = append(causes, fmt.Sprintf(
			"%d attempts ran longer than old versions are kept (--gc-window)", s.outlives))
	}
	if s.timeouts > 0 {
		causes = append(causes, fmt.Sprintf(
			"the commit timed out %d times (check the network)",
			s.timeouts))
	}
	if s.waitedFor != "" {
		causes = append(causes, "then waited for its keys ("+s.waitedFor+")")
	}
	return strings.Join(causes, ", ")
}

// noteConflict records a failed attempt, with the duration of its function and its total duration.
func (s *retryState) noteConflict(t *core.Commit, function, ran time.Duration) {
	if s.overruns++; function < kv.MaxTurn || len(s.reserved) == 0 {
		s.overruns = 0
	}
	s.conflicts++
	s.ran, s.writes, s.unlocked, s.reads = ran, t.Writes, t.Unlocked, t.Reads
	s.footprint, s.readOnly = t.Footprint(), len(t.Writes) == 0 && !s.remote
	t.Contended = slices.DeleteFunc(t.Contended, kv.IsRequestRecord) // see Footprint
	s.blocked = slices.DeleteFunc(slices.Clone(t.Contended),
		func(key []byte) bool { return !writesBlindly(t.Writes, t.Reads, key) })
	s.shared = t.Shared
	for _, key := range t.Unshared { // never reset, because a range names only one key at a time
		if s.unshared == nil {
			s.unshared = make(map[string]int)
		}
		s.unshared[string(key)]++
	}
	if len(t.Contended) == 0 {
		return
	}
	at := 0
	for i, key := range t.Contended {
		if bytes.Equal(key, s.key) { // rotate through the keys on repeated conflicts
			at = (i + 1) % len(t.Contended)
		}
	}
	s.key = bytes.Clone(t.Contended[at])
}

// commit commits an attempt whose function took the given time. If only keys that the attempt did
// not read are in the way, the function's result still holds, so commit queues for them and sends
// it again. It also does so after a reader's hold, which its age soon outranks. It returns the last
// commit and its result.
func (s *retryState) commit(
	ctx context.Context, t *core.Commit, function time.Duration,
) (_ *core.Commit, r kv.Response, cause error) {
	for tries := 1; ; tries++ {
		began := s.c.env.Now()
		t.Ticket, t.Timeouts, t.Request, t.Age = s.ticket, s.timeouts, s.request, s.age
		r, cause = s.c.env.Commit(ctx, t)
		s.age = t.Age
		if r.Code == kv.CodeInvalid {
			r, cause = s.confirmRefusal(ctx, t, r)
		}
		s.recorded = r.Code == kv.CodeConflict && (r.RequestEnded() ||
			len(t.Contended) > 0 && kv.IsRequestRecord(t.Contended[0]))
		wasRead := func(key []byte) bool { return !writesBlindly(t.Writes, t.Reads, key) }
		switch {
		case r.RefusedByHold() && len(s.reserved) == 0: // a reservation would have to be renewed
			if cause = s.c.backoff(ctx, tries); cause != nil {
				return t, kv.Response{Code: kv.CodeUnavailable, Message: r.Message}, cause
			}
		case r.Code != kv.CodeLocked || len(t.Contended) == 0 || !s.queues() ||
			slices.ContainsFunc(t.Contended, wasRead):
			return t, r, cause
		default:
			s.noteConflict(t, 0, function+s.c.env.Now()-began)
			if cause = s.wait(ctx); cause != nil {
				return t, kv.Response{Code: kv.CodeUnavailable, Message: s.failures()}, cause
			}
		}
		t = new(*t) // the core may still refer to the old one
	}
}

// confirmRefusal returns a commit's refusal, unless an addition may have failed because the
// function decided on outdated reads. It then returns the failure of their validation.
func (s *retryState) confirmRefusal(
	ctx context.Context, t *core.Commit, refusal kv.Response,
) (kv.Response, error) {
	reads := &core.Commit{Since: t.Since, Reads: slices.Clone(t.Reads)}
	adds := false
	for i := range t.Writes {
		w := &t.Writes[i]
		if adds = adds || w.Add; w.Expect == kv.ExpectUnchanged {
			reads.Reads = append(reads.Reads, kv.Check{Key: w.Key})
		}
	}
	if !adds || len(reads.Reads) == 0 {
		return refusal, nil
	}
	r, cause := s.c.env.Commit(ctx, reads)
	if r.Code == kv.CodeOK {
		return refusal, nil
	}
	t.Contended = reads.Contended
	return r, cause
}

// findOp searches sorted writes for a key.
func findOp(ops []kv.Op, key []byte) (at int, found bool) {
	return slices.BinarySearchFunc(ops, key,
		func(op kv.Op, key []byte) int { return bytes.Compare(op.Key, key) })
}

// writesBlindly reports whether one of the sorted writes is to key, and the transaction has not
// read that key. A get leaves a condition on the write, and a scan leaves a span in reads.
func writesBlindly(ops []kv.Op, reads []kv.Check, key []byte) bool {
	at, found := findOp(ops, key)
	return found && ops[at].Expect == kv.ExpectNothing &&
		!core.Covers(reads, []kv.Check{{Key: key}})
}

// wait blocks until the transaction should retry, or ctx ends.
func (s *retryState) wait(ctx context.Context) error {
	s.release()
	s.snapshot = snapshot{}
	if s.readOnly && len(s.reads) > 0 {
		if err := s.findSnapshot(ctx, slices.Clip); s.snapshot.at != 0 || err != nil {
			return err
		}
		return s.c.backoff(ctx, s.conflicts)
	}
	for _, spans := range s.choices() {
		if granted, err := s.reserve(ctx, spans); granted || err != nil {
			return err
		}
	}
	return s.c.backoff(ctx, s.conflicts+s.timeouts)
}

// reserve blocks until all spans are reserved. If a node rejects a request, reserve releases all
// reservations.
func (s *retryState) reserve(ctx context.Context, rest []kv.Check) (granted bool, err error) {
	s.ticket = s.c.ticket()
	for len(rest) > 0 {
		s.reserved = append(s.reserved, rest[0].Key)
		began := s.c.env.Now()
		r, cause := s.c.env.Do(ctx, &kv.Request{
			Verb: kv.VerbReserve, Key: rest[0].Key, Checks: rest, Ticket: s.ticket,
			Value: s.modes(rest),
			Limit: 2 * kv.TTLLimit(s.ran), // how long to keep the reservation
		})
		if r.Code != kv.CodeOK {
			if cause != nil {
				s.waitedFor = r.Message
			}
			s.release()
			return false, cause
		}
		s.noteWait(rest, &r, s.c.env.Now()-began)
		if !r.More {
			break
		}
		rest = core.Beyond(rest, r.ResumeKey)
	}
	return true, nil
}

// noteWait reports how long one range took to grant its share of the requested keys, so that later
// commits can choose their anchor by contention.
func (s *retryState) noteWait(requested []kv.Check, r *kv.Response, wait time.Duration) {
	for _, key := range s.blocked {
		inRange := !r.More || bytes.Compare(key, r.ResumeKey) < 0
		if inRange && core.Covers(requested, []kv.Check{{Key: key}}) {
			s.c.env.WithCore(func(k *core.Core, now time.Duration) { k.NoteWait(now, key, wait) })
		}
	}
}

// modes chooses for each key and span the weakest reservation that suffices for the last attempt.
func (s *retryState) modes(checks []kv.Check) []byte {
	modes, head := make([]byte, len(checks)), s.queueHead()
	for i, c := range checks {
		switch at, found := findOp(s.writes, c.Key); {
		case len(c.End) == 0 && bytes.Equal(c.Key, head): // exclusive
		case len(c.End) == 0 && s.shared && writesBlindly(s.writes, s.reads, c.Key) &&
			s.writes[at].Add:
			if s.unshared[string(c.Key)] <= maxSharedRetries {
				modes[i] = kv.ReserveAdd
			}
		case len(c.End) == 0 && writesBlindly(s.unlocked, s.reads, c.Key):
			modes[i] = kv.ReserveBlind
		case !found && (at == len(s.writes) || bytes.Compare(s.writes[at].Key, c.End) >= 0):
			modes[i] = kv.ReserveShared
		}
	}
	return modes
}

// ticket returns a random ticket whose high bits identify this client.
func (c *txnRunner) ticket() uint64 {
	return c.clientID&kv.TicketClient | c.env.Random()&^kv.TicketClient | 1
}

// release releases any unused reservations, without waiting.
func (s *retryState) release() {
	for _, key := range s.reserved {
		s.c.env.Post(kv.Request{
			Verb: kv.VerbReserve, Key: key, Ticket: s.ticket, Flags: kv.FlagDone,
		})
	}
	s.reserved = nil
}

// backoff sleeps before a retry, for an exponentially growing time with jitter.
func (c *txnRunner) backoff(ctx context.Context, conflicts int) error {
	const shortest, longest = time.Millisecond, 64 * time.Millisecond
	d := longest
	if conflicts <= 6 {
		d = shortest << (conflicts - 1)
	}
	return c.env.Sleep(ctx, d/2+time.Duration(c.env.Random()%uint64(d)))
}
