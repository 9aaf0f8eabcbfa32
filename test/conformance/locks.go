package conformance

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/ops"
)

// carts is a lock and an election that share their names with data.
type carts struct {
	*testing.T
	ctx     context.Context
	c       *client.Client
	session *client.Session
	held    *recipes.Held
	leader  *recipes.Leadership
}

const (
	cartsStart, cartsEnd = "cart/", "cart0"
	cartData             = "[cart/1/apples cart/1/pears cart/2/plums cart/3/line]"
)

// Locks checks that nothing that an application does to its data shows or frees a lock.
func Locks(t *testing.T, c *client.Client) {
	t.Helper()
	s := &carts{T: t, ctx: t.Context(), c: c}
	var err error
	s.session, err = c.NewSession(s.ctx, time.Minute)
	s.check(err)
	// The second round has two-phase commits, and enough ranges for a batched deletion.
	for _, splits := range [][]string{nil, {"1/", "1/line/", "1/m", "2/", "2/m", "3/", "4/"}} {
		for _, at := range splits {
			split(s.ctx, t, c, cartsStart+at)
		}
		s.run()
	}
	s.marksSessionKeys()
}

func (s *carts) check(errs ...error) {
	s.Helper()
	if err := errors.Join(errs...); err != nil {
		s.Fatal(err)
	}
}

func (s *carts) run() {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	batches := follow(ctx, s.T, s.c, cartsStart, cartsEnd)
	<-batches
	var errs [2]error
	s.held, errs[0] = recipes.NewMutex(s.c, []byte("cart/1")).Lock(ctx, s.session)
	s.leader, errs[1] = recipes.NewElection(s.c, []byte("cart/2")).Campaign(ctx, s.session, nil)
	s.check(errs[:]...)
	s.fill()
	s.scans()
	s.refusesWrites()
	s.deletions()
	s.check(s.held.Unlock(ctx), s.leader.Resign(ctx))
	_, err := s.c.DeleteRange(ctx, []byte(cartsStart), []byte(cartsEnd))
	s.check(err)
	s.want("once the locks are free, a deletion leaves", "[]", s.c.Scan(ctx, []byte("cart/2/"),
		[]byte(cartsEnd), ops.WithLockKeys()))
	last := put(ctx, s.T, s.c, "cart/3/line", "last")
	for _, e := range until(s.T, batches, last) {
		if !slices.Contains(cartKeys(), string(e.Key)) {
			s.Errorf("a watch shows %q", e.Key)
		}
	}
}

// cartKeys returns the data. Its last key only looks like a lock's.
func cartKeys() []string {
	return []string{"cart/1/apples", "cart/1/pears", "cart/2/plums", "cart/3/line"}
}

func (s *carts) fill() {
	for _, key := range cartKeys() {
		put(s.ctx, s.T, s.c, key, "1")
	}
}

func (s *carts) want(what, want string, rows iter.Seq2[client.KeyValue, error]) {
	s.Helper()
	var keys []string
	for row, err := range rows {
		s.check(err)
		keys = append(keys, string(row.Key))
	}
	if got := fmt.Sprint(keys); got != want {
		s.Errorf("%s %s, want %s", what, got, want)
	}
}

func (s *carts) scans() {
	start, end := []byte(cartsStart), []byte(cartsEnd)
	s.want("a scan shows", cartData, s.c.Scan(s.ctx, start, end))
	s.want("a scan of a lock's prefix shows", "[]", s.c.ScanPrefix(s.ctx, []byte("cart/1/line")))
	one, slash := []byte("cart/1/"), []byte("/")
	s.want("a listing shows", "[cart/1/apples cart/1/pears]",
		s.c.Scan(s.ctx, start, end, client.WithDelimiter(one, slash)))
	s.want("a listing with locks shows", "[cart/1/apples cart/1/line cart/1/line/ cart/1/pears]",
		s.c.Scan(s.ctx, start, end, client.WithDelimiter(one, slash), ops.WithLockKeys()))
	s.want("a listing that begins with a lock shows", "[cart/2/ cart/3/]", s.c.Scan(s.ctx,
		[]byte("cart/2/"), end, client.WithDelimiter(start, slash), client.WithLimit(2)))
	for limit := 1; limit <= len(cartKeys()); limit++ {
		first, last := cartKeys()[:limit], cartKeys()[len(cartKeys())-limit:]
		slices.Reverse(last)
		s.want("a scan with a limit shows", fmt.Sprint(first),
			s.c.Scan(s.ctx, start, end, client.WithLimit(limit)))
		s.check(s.c.View(s.ctx, func(r client.Reader) error {
			s.want("a view's reverse scan shows", fmt.Sprint(last),
				r.Scan(start, end, client.WithLimit(limit), client.Reverse()))
			return nil
		}))
	}
}

func errorOf[T any](_ T, err error) error { return err }

func (s *carts) refusesWrites() {
	ctx, c := s.ctx, s.c
	for _, key := range [][]byte{[]byte("cart/1/line"), s.held.Key(), []byte("cart/2/line")} {
		inTxn := func(write func(*client.Tx)) error {
			return c.Txn(ctx, func(tx *client.Tx) error {
				tx.Put([]byte("cart/1/apples"), nil)
				tx.Put([]byte("cart/4/refused"), nil)
				write(tx)
				return nil
			})
		}
		for name, err := range map[string]error{
			"Put":            errorOf(c.Put(ctx, key, nil)),
			"PutWith":        errorOf(c.PutWith(ctx, key, nil, client.TTL(time.Hour))),
			"Delete":         errorOf(c.Delete(ctx, key)),
			"CompareAndSwap": errorOf(c.CompareAndSwap(ctx, key, nil, nil, client.IfExists())),
			"Add":            errorOf(c.Add(ctx, key, 1)),
			"SetTTL":         errorOf(c.SetTTL(ctx, key, client.TTL(time.Millisecond))),
			"Batch":          c.Batch(ctx, []client.Op{client.DeleteOp(key)})[0].Err,
			"Atomic":         errorOf(c.Atomic(ctx, []client.Op{client.DeleteOp(key)})),
			"Session.Put":    errorOf(s.session.Put(ctx, key, nil)),
			"Tx.Sequence": c.Txn(ctx, func(tx *client.Tx) error {
				return errorOf(tx.Sequence(key, 1))
			}),
			"Tx.Put":    inTxn(func(tx *client.Tx) { tx.Put(key, nil) }),
			"Tx.Delete": inTxn(func(tx *client.Tx) { tx.Delete(key) }),
		} {
			if !errors.Is(err, client.ErrInvalid) {
				s.Errorf("%s of %q returned %v", name, key, err)
			}
		}
	}
}

func (s *carts) deletions() {
	start, end := []byte(cartsStart), []byte(cartsEnd)
	for name, empty := range map[string]func() (int64, error){
		"DeleteRange": func() (int64, error) { return s.c.DeleteRange(s.ctx, start, end) },
		"Tx.DeleteRange": func() (n int64, _ error) {
			err := s.c.Txn(s.ctx, func(tx *client.Tx) error {
				deleted, err := tx.DeleteRange(start, end)
				n = int64(deleted)
				return err
			})
			return n, err
		},
	} {
		s.fill()
		if n, err := empty(); err != nil || n != int64(len(cartKeys())) {
			s.Errorf("%s has deleted %d keys: %v", name, n, err)
		}
		s.want(name+" leaves", "[]", s.c.Scan(s.ctx, start, end))
		s.check(s.c.Txn(s.ctx, s.held.Check), s.c.Txn(s.ctx, s.leader.Check))
		_, err := recipes.NewMutex(s.c, []byte("cart/1")).TryLock(s.ctx, s.session)
		if !errors.Is(err, client.ErrConflict) {
			s.Errorf("after %s, TryLock returned %v", name, err)
		}
	}
}

// marksSessionKeys checks that exactly the keys that end with a session are reported as attached.
func (s *carts) marksSessionKeys() {
	for _, key := range []string{"attached", "detached", "overwritten"} {
		s.check(errorOf(s.session.Put(s.ctx, []byte("member/"+key), []byte("1"))))
	}
	put(s.ctx, s.T, s.c, "member/overwritten", "1")
	s.check(s.c.Txn(s.ctx, func(tx *client.Tx) error {
		tx.Detach(s.session, []byte("member/detached"))
		return nil
	}))
	for row, err := range s.c.ScanPrefix(s.ctx, []byte("member/")) {
		if s.check(err); row.Attached != (string(row.Key) == "member/attached") ||
			string(row.Value) != "1" {
			s.Errorf("%q is %q, and attached: %v", row.Key, row.Value, row.Attached)
		}
	}
	s.check(s.session.End(s.ctx))
	s.want("the end of the session leaves", "[member/detached member/overwritten]",
		s.c.ScanPrefix(s.ctx, []byte("member/")))
}
