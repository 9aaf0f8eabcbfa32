package ranges

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A keyspace is always a single range, whatever its size or load. It is created by splitting the
// enclosing range at the keyspace's head key, and merged only after its removal
// (keyspace_reclaim.go). Only procedures write to it (keyspace_procedure.go). Its history is kept
// until a procedure compacts it.

// isKeyspace reports whether the range is a keyspace. The result never changes, since the start key
// is fixed.
func (r *Replica) isKeyspace() bool { return kv.IsKeyspaceHead(r.descriptor().GetStart()) }

// Keyspace is a keyspace that this node leads.
type Keyspace struct {
	Range   ids.RangeID
	Head    []byte
	Applied ids.Index // increases with every write
}

// Keyspaces returns the keyspaces that this node leads, in the order of their names. It visits no
// range of native keys, and is safe for concurrent use.
func (t *Table) Keyspaces() (led []Keyspace) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	start, end := []byte{kv.KeyspacePrefix}, []byte{kv.KeyspacePrefix + 1}
	t.mu.spans.visit(start, end, func(r *Replica) bool {
		if s := r.state.Load(); s.leads() && r.isKeyspace() {
			led = append(led, Keyspace{r.id, s.desc.GetStart(), s.applied})
		}
		return true
	})
	return led
}

// noKeyspace returns the response for a keyspace that does not exist.
func noKeyspace() *kv.Response {
	return &kv.Response{Code: kv.CodeNotFound, Message: "no such keyspace"}
}

// withoutKeyspace answers a procedure whose keyspace does not exist, and creates the keyspace if
// requested. The client retries until it exists.
func (r *Replica) withoutKeyspace(w *write) {
	if w.req.Flags&kv.FlagCreate == 0 {
		w.answer(noKeyspace())
		return
	}
	if s := r.state.Load(); s.leads() {
		if resp := s.refuseByMode(w.req, w.req.Key); resp != nil {
			refusal := &confirmedAnswer{w: &w.pendingWrite, resp: resp} // see endByMode
			confirm := multiraft.TaskFunc(func() { r.confirm(0, refusal) })
			if err := r.enqueue(confirm, 0); err != nil {
				w.answer(r.enqueueError(err))
			}
			return
		}
	}
	r.table.SplitSticky(r.id, w.req.Key, math.MaxInt64,
		func(_, _ *metapb.RangeDescriptor, err error) {
			resp := unavailable("the keyspace is being created")
			if err != nil && !errors.Is(err, ErrBusy) {
				resp.Message = fmt.Sprintf("the keyspace has not been created yet: %v", err)
			}
			resp.RetryAfterMillis = retrySoonMillis
			w.answer(resp)
		})
}

// openKeyspace opens an iterator over a whole keyspace.
func (r *Replica) openKeyspace(head []byte) (*mvcc.Iterator, error) {
	return mvcc.NewIterator(r.table.cfg.Store.State().DB(), head, kv.KeyspaceEnd(head))
}

// compactedThrough returns the timestamp up to which the keyspace's history may be discarded. It is
// safe for concurrent use.
func (r *Replica) compactedThrough() (hlc.Timestamp, error) {
	if r.table.cfg.Interpreter == nil {
		return 0, nil
	}
	head, err := r.headRow()
	if err != nil {
		return 0, err
	}
	return r.table.cfg.Interpreter.CompactedThrough(head.value), nil
}

// headRow reads the newest version of a keyspace's head row. A missing row has a nil value.
func (r *Replica) headRow() (mvccRow, error) {
	head := r.descriptor().GetStart()
	it, err := r.openKeyspace(head)
	if err != nil {
		return mvccRow{}, err
	}
	row, err := readRow(it, head, math.MaxInt)
	return row, errors.Join(err, it.Close())
}

// checkLease validates a keep-alive for an etcd lease. Leases are a keyspace's sessions: rows that
// expire unless kept alive (session.go). Procedures create and delete them.

func checkLease(t *Table, req *kv.Request) *kv.Response {
	if resp := checkProcedure(t, &kv.Request{Key: headOf(req.Key)}); resp != nil {
		return resp
	}
	if _, _, ok := t.cfg.Interpreter.Lease(req.Key, nil); !ok {
		return invalid("the key is not a lease key")
	}
	return nil
}

func headOf(key []byte) []byte {
	head, _, _ := kv.CutKeyspaceKey(key)
	return head
}

// sessionAt returns the ID of the session or lease stored at key.
func (r *Replica) sessionAt(key []byte) (id uint64) {
	if r.isKeyspace() {
		id, _, _ = r.table.cfg.Interpreter.Lease(key, nil)
	} else {
		id, _, _ = kv.CutSessionKey(key)
	}
	return id
}

// hasLeases reports whether a keyspace may have leases. Most have none and need no periodic work.
func (r *Replica) hasLeases() bool {
	return r.table.cfg.Interpreter != nil &&
		(r.sessions == nil || r.sessions.needsReload || r.sessions.scanning ||
			len(r.sessions.known) > 0)
}

// leaseWrites tracks a procedure's writes to lease rows. The leader's deadlines change only once
// the writes are applied, because a lease must still expire if Raft drops its revocation.
type leaseWrites struct {
	r       *Replica
	all     *sessions
	changes []leaseChange
}

type leaseChange struct {
	id      uint64
	ttl     time.Duration
	elapsed time.Duration
	revoked bool
}

// noteLeases records the lease changes among a procedure's staged rows.
func (x *procedureRun) noteLeases(rows []procedure.Row) {
	r := x.w.r
	for i := range rows {
		id, seconds, ok := r.table.cfg.Interpreter.Lease(rows[i].Key, rows[i].Value)
		if !ok {
			continue
		}
		if x.leases == nil {
			x.leases = &leaseWrites{r: r, all: r.leadSessions(r.state.Load().lead.term)}
		}
		l := x.leases
		if l.all.writing == nil {
			l.all.writing = make(map[uint64]int)
		}
		l.all.writing[id]++
		l.changes = append(l.changes, leaseChange{
			id: id, ttl: time.Duration(seconds) * time.Second, revoked: rows[i].Delete,
			elapsed: time.Duration(rows[i].Elapsed) * time.Second,
		})
	}
}

// ended updates the deadlines once the procedure's outcome is known.
func (l *leaseWrites) ended(v proposalOutcome) {
	all := l.all
	now := all.now(l.r.table.cfg.Physical.Monotonic())
	for _, c := range l.changes {
		if all.writing[c.id]--; all.writing[c.id] == 0 {
			delete(all.writing, c.id)
		}
		if v != applied {
			continue
		}
		if at := all.known[c.id]; at != nil {
			all.drop(at)
		}
		if !c.revoked {
			all.extend(c.id, now+c.ttl-c.elapsed, c.ttl)
		}
	}
	l.r.scheduleTxnCheck()
}

func (r *Replica) readLeases(db mvcc.Reader) (found []foundSession, err error) {
	l := r.table.cfg.Interpreter
	start, end := l.Leases(r.descriptor().GetStart())
	it, err := mvcc.NewIterator(db, start, end)
	if err != nil {
		return nil, err
	}
	for start != nil && err == nil {
		var rows []kv.KeyValue
		rows, start, err = it.Scan(mvcc.ScanOptions{
			Start: start, End: end, Timestamp: hlc.MaxTimestamp, Limit: kv.MaxScanLimit,
		})
		for _, row := range rows {
			if id, seconds, ok := l.Lease(row.Key, row.Value); ok {
				ttl := time.Duration(seconds) * time.Second
				found = append(found, foundSession{id: id, ttl: ttl, version: row.Version})
			}
		}
	}
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	return found, err
}
