package conformance

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// Transactions checks the semantics of transactions, in one range and across two.
func Transactions(t *testing.T, c *client.Client) {
	t.Helper()
	for _, prefix := range []string{"txn/one/", "txn/two/"} {
		s := transactions{T: t, c: c, prefix: prefix}
		if prefix == "txn/two/" {
			split(t.Context(), t, c, prefix+"m")
		}
		s.wholeOrNothing()
		s.versions()
		s.seesItsOwnWrites()
		s.runsAgain()
		s.readOnly()
		s.scans()
		s.chooses()
		s.refusals()
		s.views()
		s.explicit()
		s.readsWithoutConflict()
		s.deletesRange()
		s.adds()
		s.addsAfterAChange()
		s.addsConcurrently()
		s.changesTTLs()
	}
}

type transactions struct {
	*testing.T
	c      *client.Client
	prefix string
}

func (s *transactions) key(k string) []byte { return []byte(s.prefix + k) }

func (s *transactions) check(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s *transactions) put(k, v string) {
	s.Helper()
	_, err := s.c.Put(s.Context(), s.key(k), []byte(v))
	s.check(err)
}

func (s *transactions) want(k, v string) {
	s.Helper()
	r, err := s.c.Get(s.Context(), s.key(k))
	if v == "" && !errors.Is(err, client.ErrNotFound) || v != "" && string(r.Value) != v {
		s.Errorf("%s%s is %q (%v), want %q", s.prefix, k, r.Value, err, v)
	}
}

var errNo = errors.New("no")

func (s *transactions) wholeOrNothing() {
	s.put("a", "1")
	s.put("z", "1")
	err := s.c.Txn(s.Context(), func(tx *client.Tx) error {
		tx.Put(s.key("a"), []byte("2"))
		tx.Delete(s.key("z"))
		return errNo
	})
	if !errors.Is(err, errNo) {
		s.Errorf("Txn returned %v, want the function's error", err)
	}
	s.want("a", "1")
	s.want("z", "1")
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		tx.Put(s.key("a"), []byte("2"))
		tx.Put(s.key("n"), nil)
		tx.Delete(s.key("z"))
		return nil
	}))
	s.want("a", "2")
	s.want("z", "")
	a, err := s.c.Get(s.Context(), s.key("a"))
	s.check(err)
	n, err := s.c.Get(s.Context(), s.key("n"))
	s.check(err)
	if a.Version != n.Version || n.Value == nil {
		s.Errorf("keys written in one transaction have versions %d and %d (value %v), want equal versions and a non-nil value", a.Version, n.Version, n.Value)
	}
}

// versions checks that a transaction's writes have its version, and that a later reader's version
// is not lower.
func (s *transactions) versions() {
	var wrote, read *client.Tx
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		wrote = tx
		tx.Put(s.key("v"), []byte("1"))
		tx.Put(s.key("a"), []byte("2"))
		if tx.Version() != 0 {
			s.Error("a transaction has a version before its commit")
		}
		return nil
	}))
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		read = tx
		for _, k := range []string{"v", "a"} {
			if r, err := tx.Get(s.key(k)); err != nil || r.Version != wrote.Version() {
				s.Errorf("%s%s has version %d (%v), not %d", s.prefix, k, r.Version, err, wrote.Version())
			}
		}
		return nil
	}))
	if read.Version() < wrote.Version() {
		s.Errorf("a write at %d was read at snapshot %d", wrote.Version(), read.Version())
	}
}

func (s *transactions) seesItsOwnWrites() {
	s.put("a", "1")
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		for _, v := range []string{"2", "3"} {
			tx.Put(s.key("a"), []byte(v))
			if r, err := tx.Get(s.key("a")); err != nil || string(r.Value) != v {
				s.Errorf("wrote %s, but read %q, %v", v, r.Value, err)
			}
		}
		tx.Delete(s.key("a"))
		if _, err := tx.Get(s.key("a")); !errors.Is(err, client.ErrNotFound) {
			s.Errorf("get after delete returned %v, want ErrNotFound", err)
		}
		return nil
	}))
	s.want("a", "")
}

// runsAgain overwrites a key that the first attempt has read, and expects a retry.
func (s *transactions) runsAgain() {
	s.put("a", "1")
	s.put("x", "1")
	for _, writes := range []string{"a", "x", "w"} { // keys that were read, and one that was not
		runs := 0
		s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
			runs++
			a, err := tx.Get(s.key("a"))
			if err != nil {
				return err
			}
			if runs == 1 {
				s.put("a", string(a.Value)+"+")
			}
			x, err := tx.Get(s.key("x"))
			if err != nil {
				return err
			}
			tx.Put(s.key(writes), slices.Concat(a.Value, x.Value))
			return nil
		}))
		if runs != 2 {
			s.Errorf("the function ran %d times, want 2", runs)
		}
	}
	s.want("a", "1+1++")
	s.want("x", "1+1+1")
	s.want("w", "1+1++1+1+1")
}

// readOnly checks that a read-only transaction commits even though its keys are overwritten during
// every attempt, and that it does not block the writer.
func (s *transactions) readOnly() {
	generation := 0
	overwrite := func() {
		generation++
		s.put("b", fmt.Sprint(generation))
		s.put("y", fmt.Sprint(generation))
	}
	overwrite()
	get := func(tx *client.Tx, k string) string {
		r, err := tx.Get(s.key(k))
		s.check(err)
		return string(r.Value)
	}
	// runs calls first, overwrites both keys and then reads them. It returns the number of
	// attempts.
	runs := func(first func(*client.Tx)) (n int) {
		s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
			if n++; n > 2 {
				s.Fatal("a read-only transaction keeps retrying")
			}
			want := fmt.Sprint(generation)
			first(tx)
			overwrite()
			if b, y := get(tx, "b"), get(tx, "y"); b != want || y != want {
				s.Errorf("the snapshot has b=%s and y=%s, want %s", b, y, want)
			}
			return nil
		}))
		return n
	}
	// Test the scan first: it must succeed on the first attempt, even if the client has not yet
	// learned of the split.
	if n := runs(func(tx *client.Tx) {
		for _, err := range tx.Scan(s.key(""), s.key("~")) {
			s.check(err)
		}
	}); n != 1 {
		s.Errorf("a read-only scan took %d attempts, want 1", n)
	}
	runs(func(tx *client.Tx) { get(tx, "b") })
	s.followsPointer()
}

// followsPointer runs a transaction that reads a pointer key and then its target in another range.
// The pointer is overwritten during every attempt, so the transaction must not hold a reservation
// on it.
func (s *transactions) followsPointer() {
	moves := 0
	move := func() {
		moves++
		target := fmt.Sprintf("y/item%04d", moves)
		s.put(target, "there")
		s.put("b/head", target)
	}
	move()
	runs := 0
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		if runs++; runs > 3 {
			s.Fatal("a transaction that follows a pointer keeps retrying")
		}
		head, err := tx.Get(s.key("b/head"))
		if err == nil {
			_, err = tx.Get(s.key(string(head.Value)))
		}
		move()
		return err
	}))
}

func (s *transactions) scans() {
	_, err := s.c.DeleteRange(s.Context(), s.key(""), s.key("~"))
	s.check(err)
	for i := range 8 {
		s.put(fmt.Sprintf("%c", 'a'+3*i), "old")
	}
	got := func(tx *client.Tx, opts ...client.ScanOption) (keys string) {
		for row, err := range tx.Scan(s.key(""), s.key("~"), opts...) {
			s.check(err)
			keys += string(row.Key[len(s.prefix):])
		}
		return keys
	}
	runs := 0
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		runs++
		tx.Put(s.key("b"), []byte("new"))
		tx.Delete(s.key("g"))
		tx.Delete(s.key("v"))
		tx.Put(s.key("z"), []byte("new"))
		if keys := got(tx); keys != []string{"", "abdjmpsz", "abcdjmpsz"}[runs] {
			s.Errorf("scanned %s", keys)
		}
		if keys := got(tx, client.Reverse(), client.WithLimit(3)); keys != "zsp" {
			s.Errorf("reverse scan returned keys %s", keys)
		}
		if runs == 1 {
			s.put("c", "a phantom")
		}
		return nil
	}))
	if runs != 2 {
		s.Errorf("a phantom in the scanned span was not detected: %d attempts", runs)
	}
	s.want("g", "")
}

func (s *transactions) chooses() {
	lock, other := s.key("lock"), s.key("w/other")
	take := func(me string) client.Chosen {
		chosen, err := s.c.If(client.Compare(lock, client.IfAbsent())).
			Then(client.PutOp(lock, []byte(me)), client.PutOp(other, []byte(me))).
			Else(client.GetOp(lock), client.GetOp(s.key("none"))).Run(s.Context())
		s.check(err)
		return chosen
	}
	if first := take("Ada"); !first.Held || first.Version == 0 ||
		first.Results[1].Version != first.Version {
		s.Errorf("the lock was free, but got %+v", first)
	}
	second := take("Grace")
	if second.Held || string(second.Results[0].Value) != "Ada" ||
		!errors.Is(second.Results[1].Err, client.ErrNotFound) {
		s.Errorf("Ada holds the lock, but got %+v", second)
	}
	s.want("w/other", "Ada")
	_, err := s.c.If().Then(client.PutOp(lock, nil, client.IfExists())).Run(s.Context())
	if !errors.Is(err, client.ErrInvalid) {
		s.Errorf("a condition in Then: %v", err)
	}
}

func (s *transactions) refusals() {
	var kept *client.Tx
	for name, f := range map[string]func(*client.Tx) error{
		"an empty key":          func(tx *client.Tx) error { tx.Put(nil, nil); return nil },
		"after its end":         func(tx *client.Tx) error { kept = tx; return nil },
		"too many keys":         s.tooMany,
		"too long a key":        func(tx *client.Tx) error { tx.Delete(make([]byte, 1<<17)); return nil },
		"a get of an empty key": func(tx *client.Tx) error { _, err := tx.Get(nil); return err },
	} {
		err := s.c.Txn(s.Context(), f)
		if name == "after its end" {
			s.check(err)
			_, err = kept.Get(s.key("a"))
		}
		if !errors.Is(err, client.ErrInvalid) && !errors.Is(err, client.ErrTooLarge) {
			s.Errorf("%s: %v", name, err)
		}
	}
	s.want("many", "")
}

func (s *transactions) tooMany(tx *client.Tx) error {
	tx.Put(s.key("many"), nil)
	for i := range client.MaxTxnWrites {
		tx.Put(s.key(fmt.Sprint("many", i)), nil)
	}
	return nil
}
