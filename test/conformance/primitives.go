package conformance

import (
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
)

// views checks that a view reads one snapshot, and runs once although its keys change.
func (s *transactions) views() {
	s.put("a", "before")
	s.put("z", "before")
	runs := 0
	var kept client.Reader
	err := s.c.View(s.Context(), func(r client.Reader) error {
		runs, kept = runs+1, r
		_, err := r.Get(s.key("a"))
		s.check(err)
		s.put("a", "after")
		s.put("z", "after")
		all, err := r.GetAll(s.key("a"), s.key("z"), s.key("missing"))
		s.check(err)
		seen := fmt.Sprintf("%s %s %v", all[0].Value, all[1].Value, all[2].Value == nil)
		for row, err := range r.Scan(s.key("z"), s.key("z\x00")) {
			s.check(err)
			seen += " " + string(row.Value)
		}
		if seen != "before before true before" {
			s.Errorf("a view of %s read %q", s.prefix, seen)
		}
		return errNo
	})
	_, late := kept.Get(s.key("a"))
	if runs != 1 || !errors.Is(err, errNo) || !errors.Is(late, client.ErrInvalid) {
		s.Errorf("a view ran %d times and returned %v, and a later read returned %v", runs, err, late)
	}
}

// explicit checks Begin, Commit and Rollback.
func (s *transactions) explicit() {
	begin := func(value string) *client.Transaction {
		tx := s.c.Begin(s.Context())
		_, err := tx.Get(s.key("z"))
		s.check(err)
		tx.Put(s.key("a"), []byte(value))
		tx.Put(s.key("z"), []byte(value))
		return tx
	}
	first, second, third := begin("first"), begin("second"), begin("third")
	third.Rollback()
	s.check(first.Commit())
	first.Rollback()
	if err := second.Commit(); !errors.Is(err, client.ErrConflict) {
		s.Errorf("the loser of a conflict returned %v", err)
	}
	for _, tx := range []*client.Transaction{first, second, third} {
		if err := tx.Commit(); !errors.Is(err, client.ErrInvalid) {
			s.Errorf("committing an ended transaction returned %v", err)
		}
	}
	s.want("a", "first")
	s.want("z", "first")
	if first.Version() == 0 || second.Version() != 0 {
		s.Errorf("the winner has version %d, and the loser %d", first.Version(), second.Version())
	}
}

// readsWithoutConflict checks that only the reads through Tx itself are validated.
func (s *transactions) readsWithoutConflict() {
	for checked, want := range map[bool]error{false: nil, true: client.ErrConflict} {
		tx := s.c.Begin(s.Context())
		_, err := tx.NoConflict().Get(s.key("a"))
		s.check(err)
		for _, err := range tx.NoConflict().Scan(s.key("a"), s.key("zz")) {
			s.check(err)
		}
		s.put("z", "changed")
		if checked {
			_, err = tx.Get(s.key("z"))
			s.check(err)
		}
		tx.Put(s.key("b"), []byte("own"))
		if r, err := tx.NoConflict().Get(s.key("b")); err != nil || string(r.Value) != "own" {
			s.Errorf("a read of the transaction's own write returned %q, %v", r.Value, err)
		}
		if err := tx.Commit(); !errors.Is(err, want) {
			s.Errorf("with a checked read %v, the commit returned %v, want %v", checked, err, want)
		}
	}
}

// deletesRange checks that Tx.DeleteRange deletes a key that appears before the commit.
func (s *transactions) deletesRange() {
	_, err := s.c.DeleteRange(s.Context(), s.key("l/"), s.key("m0"))
	s.check(err)
	s.put("l/1", "v")
	s.put("m/1", "v")
	var counts []int
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		tx.Put(s.key("l/own"), nil)
		n, err := tx.DeleteRange(s.key("l/"), s.key("m0"))
		if counts = append(counts, n); len(counts) == 1 {
			s.put("m/2", "v")
		}
		return err
	}))
	if fmt.Sprint(counts) != "[3 4]" {
		s.Errorf("the attempts deleted %v keys, want 3 and then 4", counts)
	}
	for _, k := range []string{"l/1", "l/own", "m/1", "m/2"} {
		s.want(k, "")
	}
}
