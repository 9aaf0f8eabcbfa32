package sim

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/history"
)

// txnTimeout is the deadline of one call of Txn, retries included.
const txnTimeout = 2 * callTimeout

var errGaveUp = errors.New("the application gave up")

// plan describes a transaction: it reads keys and a span, and then writes.
type plan struct {
	reads      []string
	start, end []byte // empty if there is no scan
	writes     []string
	deletes    bool          // the last write is a deletion
	byRange    bool          // that deletion uses DeleteRange
	adds       []string      // the counters to add to
	unchecked  string        // a key to read without a conflict, if any
	pause      time.Duration // maximum time between the reads and the writes
	explicit   bool          // Begin and Commit replace Txn
}

func (p *plan) readOnly() bool { return len(p.writes) == 0 && len(p.adds) == 0 }

// plan returns a random read-only, write-only or read-write transaction.
func (t *transactor) plan() *plan {
	keys := txnKeys()
	t.rand.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	keys = keys[:1+t.rand.IntN(4)]
	p := &plan{pause: 20 * time.Millisecond}
	kind := t.rand.IntN(5)
	for _, k := range keys {
		reads, writes := kind != 0, kind != 1
		if kind > 2 {
			reads, writes = chance(t.rand, 0.7), chance(t.rand, 0.6)
		}
		if reads {
			p.reads = append(p.reads, k)
		}
		if writes {
			p.writes = append(p.writes, k)
		}
	}
	if chance(t.rand, 0.15) {
		p.start, p.end = txnSpan()
		if other := txnKeys(); chance(t.rand, 0.7) {
			from := t.rand.IntN(len(other) - 1)
			p.start = userKey("%s", other[from])
			p.end = userKey("%s", other[min(from+1+t.rand.IntN(3), len(other)-1)])
		}
	}
	p.deletes = len(p.writes) > 1 && chance(t.rand, 0.2)
	p.byRange, p.explicit = chance(t.rand, 0.5), chance(t.rand, 0.15)
	if chance(t.rand, 0.15) {
		p.unchecked = t.key()
	}
	for _, k := range counterKeys() {
		if len(p.writes) > 0 && chance(t.rand, 0.15) {
			p.adds = append(p.adds, k)
		}
	}
	return p
}

// txn is one call of client.Txn. Each attempt is a separate operation in the history.
type txn struct {
	*plan
	t   *transactor
	env *txnEnv

	attempts, maxAttempts int
	// earliest is the earliest time at which the next attempt can choose its snapshot: when Txn was
	// called, or when the previous attempt's commit ended.
	earliest  time.Duration
	deadline  time.Duration
	cancelled bool // the application has cancelled a commit

	// The current attempt.
	tx         *flotilla.Tx
	d          *txnOp
	committing bool // its function has returned, and its commit has not
}

// transact runs a plan with the production transaction code, in a coroutine.
func (t *transactor) transact(p *plan) {
	x := &txn{plan: p, t: t, env: t.env, maxAttempts: 6, earliest: t.s.loop.now}
	if chance(t.rand, 0.1) || p.readOnly() {
		x.maxAttempts = math.MaxInt
	}
	x.env.txn, x.deadline = x, t.s.loop.now+txnTimeout
	x.env.spawn(func() {
		ctx, cancel := x.env.WithTimeout(context.Background(), txnTimeout)
		defer cancel()
		if err := x.run(ctx); !x.env.c.dead {
			x.finish(err)
		}
	})
}

func (x *txn) run(ctx context.Context) error {
	if !x.explicit {
		return x.env.runner.Txn(ctx, func(tx *flotilla.Tx) error { return x.attempt(ctx, tx) })
	}
	tx := x.env.runner.Begin(ctx)
	defer tx.Rollback()
	if err := x.attempt(ctx, tx.Tx); err != nil {
		return err
	}
	return tx.Commit()
}

// readUnchecked reads a key without adding it to the read set.
func readUnchecked(r flotilla.Reader, name string) (history.Row, error) {
	got, err := r.Get([]byte(name))
	if errors.Is(err, flotilla.ErrNotFound) {
		err = nil
	}
	return keyRead(name, got.Version), err
}

// readWithoutConflict records an unchecked read as an operation of its own.
func (x *txn) readWithoutConflict(name string) error {
	read, err := readUnchecked(x.tx.NoConflict(), name)
	if err == nil {
		x.recordSnapshot([]history.Row{read})
	}
	return err
}

// background runs client code that the history's transactions do not include, and then the next
// operation.
func (t *transactor) background(f func(context.Context, *txnEnv)) {
	env := t.env
	env.txn = nil
	env.spawn(func() {
		ctx, cancel := env.WithTimeout(context.Background(), txnTimeout)
		defer cancel()
		if f(ctx, env); !env.c.dead {
			t.next()
		}
	})
}

// attempt is the function passed to Txn. It runs the plan once.
func (x *txn) attempt(ctx context.Context, tx *flotilla.Tx) error {
	s := x.t.s
	if x.d != nil {
		x.d.failed = true // a retry implies that the previous attempt wrote nothing
	}
	x.tx, x.d = tx, s.txnHistory.begin("transaction")
	x.d.start = x.earliest
	if x.attempts++; x.attempts > x.maxAttempts || x.attempts > 1 && s.quiet {
		return errGaveUp
	}
	if x.unchecked != "" {
		if err := x.readWithoutConflict(x.unchecked); err != nil {
			return err
		}
	}
	if err := x.get(); err != nil {
		return err
	}
	if err := x.scan(); err != nil {
		return err
	}
	if x.pause > 0 {
		if err := x.env.Sleep(ctx, between(x.t.rand, 0, x.pause)); err != nil {
			return err
		}
	}
	if err := x.write(); err != nil {
		return err
	}
	x.recordSnapshot(x.d.reads)
	x.d.readAt, x.committing = hlc.Timestamp(tx.Snapshot()), true
	return nil
}

func (x *txn) write() error {
	wrote := x.writes
	for i, name := range x.writes {
		switch last := i == len(x.writes)-1; {
		case !x.deletes || !last:
			var options []flotilla.CompareOption
			if ttl := x.t.s.shortTTL(x.t.rand, name); ttl > 0 {
				options = append(options, flotilla.TTL(ttl))
			}
			x.tx.PutWith([]byte(name), []byte(x.d.value), options...)
		case !x.byRange:
			x.tx.Delete([]byte(name))
			x.d.deleted = name
		default:
			// The read counts as validated, because DeleteRange must depend on the key.
			read, err := readUnchecked(x.tx.NoConflict(), name)
			if err != nil {
				return err
			}
			x.d.reads, x.d.deleted = append(x.d.reads, read), name
			if n, err := x.tx.DeleteRange([]byte(name), []byte(name+"\x00")); err != nil {
				return err
			} else if n == 0 {
				wrote = wrote[:i]
			}
		}
	}
	var options []flotilla.CompareOption
	if ttl := x.t.s.adding.ttl(x.d, x.adds); ttl > 0 {
		options = append(options, flotilla.TTL(ttl))
	}
	for _, name := range x.adds {
		x.tx.Add([]byte(name), x.d.addition.Delta, options...)
	}
	x.d.wrote, x.d.adds = wrote, x.adds
	return nil
}

// get reads the plan's keys. With GetAll the client chooses the snapshot; with Get a leader chooses
// it.
func (x *txn) get() error {
	if chance(x.t.rand, 0.5) {
		keys := byteKeys(x.reads)
		if len(keys) == 1 { // GetAll treats a single key like Get
			keys = append(keys, keys[0])
		}
		if _, err := x.tx.GetAll(keys...); err != nil {
			return err
		}
	}
	for _, name := range x.reads {
		r, err := x.tx.Get([]byte(name))
		if err != nil && !errors.Is(err, flotilla.ErrNotFound) {
			return err
		}
		read := keyRead(name, r.Version)
		read.Value = string(r.Value)
		x.d.reads = append(x.d.reads, read)
	}
	return nil
}

func (x *txn) scan() error {
	if len(x.end) == 0 {
		return nil
	}
	var rows []kv.KeyValue
	for row, err := range x.tx.Scan(x.start[1:], x.end[1:]) {
		if err != nil {
			return err
		}
		rows = append(rows, kv.KeyValue{
			Key: kv.UserKey(nil, row.Key), Version: hlc.Timestamp(row.Version),
		})
	}
	x.d.reads = append(x.d.reads, scanned(rows, x.start, x.end)...)
	return nil
}

// recordSnapshot adds reads to the history as an operation of their own. Even if the commit fails,
// they must come from one snapshot, which after Begin is a view's.
func (x *txn) recordSnapshot(reads []history.Row) {
	s := x.t.s
	d := s.txnHistory.begin("reads of " + x.d.value)
	d.start, d.end, d.order = x.d.start, s.loop.now, history.Past
	if x.explicit {
		d.order = history.View
	}
	d.reads, d.readAt = reads, hlc.Timestamp(x.tx.Snapshot())
}

// checkReadOnly verifies that contention does not make a read-only transaction fail. After one
// conflict it gets a snapshot that needs no validation.
func (x *txn) checkReadOnly(err error) {
	s := x.t.s
	switch {
	case !x.readOnly() || x.explicit || x.cancelled:
	case s.options.Calm && (err != nil && !s.quiet || x.attempts > 2):
		s.fail("a read-only transaction took %d attempts without a fault, and returned %v: %s",
			x.attempts, err, x.d)
	case errors.Is(err, flotilla.ErrConflict),
		errors.Is(err, flotilla.ErrUnavailable) && s.loop.now < x.deadline:
		s.fail("a read-only transaction failed before its deadline: %v: %s", err, x.d)
	case err == nil:
		s.count("snapshots_by_Txn")
	}
}

// finish records the result of Txn, and starts the next operation.
func (x *txn) finish(err error) {
	t, s := x.t, x.t.s
	x.checkReadOnly(err)
	s.adding.checkTurns(x, err)
	switch {
	case err == nil && !x.readOnly():
		s.txnHistory.wrote(x.d, &kv.Response{Timestamp: hlc.Timestamp(x.tx.Version())})
	case err == nil:
		x.d.end = s.loop.now
	case errors.Is(err, flotilla.ErrInvalid) && len(x.d.adds) > 0:
		x.d.failed, x.d.overflows, x.d.end = true, true, s.loop.now
	case !errors.Is(err, flotilla.ErrUnknownOutcome) || len(x.d.wrote)+len(x.d.adds) == 0:
		x.d.failed = true
	}
	if err != nil || len(x.writes) < 2 || !chance(t.rand, s.options.Txns.ReadsBack) {
		t.next()
		return
	}
	// The delay lets the checker order the get after the commit.
	s.loop.after(time.Microsecond, func() {
		if !x.env.c.dead {
			t.get(slices.Max(x.writes))
		}
	})
}
