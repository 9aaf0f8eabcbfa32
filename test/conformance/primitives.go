package conformance

import (
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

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

// adds checks how Tx.Add combines with the transaction's other reads and writes, and how it fails.
func (s *transactions) adds() {
	s.put("n/stored", "40")
	s.put("n/deleted", "40")
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		tx.Put(s.key("c/put"), []byte("10"))
		tx.Delete(s.key("n/deleted"))
		for _, k := range []string{"c/put", "n/deleted", "n/missing", "n/stored"} {
			tx.Add(s.key(k), 5)
			tx.Add(s.key(k), -3)
		}
		all, err := tx.NoConflict().GetAll(s.key("c/put"), s.key("n/missing"), s.key("n/stored"))
		s.check(err)
		seen := fmt.Sprintf("%s %s %s", all[0].Value, all[1].Value, all[2].Value)
		for row, err := range tx.Scan(s.key("n/"), s.key("n0")) {
			s.check(err)
			seen += " " + string(row.Value)
		}
		if r, err := tx.Get(s.key("n/stored")); err != nil || seen+" "+string(r.Value) != "12 2 42 2 2 42 42" {
			s.Errorf("the transaction read %s and %s, %v", seen, r.Value, err)
		}
		return nil
	}))
	for k, v := range map[string]string{"c/put": "12", "n/deleted": "2", "n/missing": "2", "n/stored": "42"} {
		s.want(k, v)
	}
	for _, value := range []string{"text", "", fmt.Sprint(math.MaxInt64)} {
		s.put("n/stored", value)
		err := s.c.Txn(s.Context(), func(tx *client.Tx) error {
			tx.Add(s.key("c/put"), 1)
			tx.Add(s.key("n/stored"), 1)
			return nil
		})
		if !errors.Is(err, client.ErrInvalid) {
			s.Errorf("adding to %q returned %v", value, err)
		}
		s.want("c/put", "12")
	}
}

// addsAfterAChange checks that an addition does not fail because of an outdated read, and that it
// never loses a TTL silently.
func (s *transactions) addsAfterAChange() {
	s.put("a", "counter")
	s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
		kind, err := tx.Get(s.key("a"))
		if string(kind.Value) == "counter" {
			s.put("a", "text")
			s.put("z", "hello")
			tx.Add(s.key("z"), 1)
		}
		return err
	}))
	for _, addsFirst := range []bool{false, true} {
		tx := s.c.Begin(s.Context())
		for _, adds := range []bool{addsFirst, !addsFirst} {
			if adds {
				tx.Add(s.key("n/new"), 1, client.TTL(time.Hour))
			} else {
				tx.PutWith(s.key("n/new"), []byte("5"), client.KeepTTL())
			}
		}
		if err := tx.Commit(); !errors.Is(err, client.ErrInvalid) {
			s.Errorf("KeepTTL together with an addition's TTL returned %v", err)
		}
	}
}

// addsConcurrently checks that additions to shared counters never make a function run again.
func (s *transactions) addsConcurrently() {
	const clients, each = 8, 5
	for i, counters := range [][]string{{"z/0"}, {"c/1", "z/1"}} {
		var runs atomic.Int64
		var all sync.WaitGroup
		for n := range clients {
			all.Go(func() {
				for range each {
					row := s.key(fmt.Sprint("d/", i, n))
					err := s.c.Txn(s.Context(), func(tx *client.Tx) error {
						runs.Add(1)
						_, err := tx.GetAll(row)
						tx.Put(row, nil)
						for _, k := range counters {
							tx.Add(s.key(k), 1)
						}
						return err
					})
					if err != nil {
						s.Error(err)
					}
				}
			})
		}
		if all.Wait(); runs.Load() != clients*each {
			s.Errorf("%d transactions that add to %q ran %d times", clients*each, counters, runs.Load())
		}
		for _, k := range counters {
			s.want(k, fmt.Sprint(clients*each))
		}
	}
}

// changesTTLs checks KeepTTL and SetTTL, and that keys with one TTL expire together.
func (s *transactions) changesTTLs() {
	ctx, a, z := s.Context(), s.key("a"), s.key("z")
	wantTTL := func(key []byte, from client.Version, ttl time.Duration) {
		s.Helper()
		want := from.Time().Add(ttl)
		if ttl == 0 {
			want = time.Time{}
		}
		if r, err := s.c.Get(ctx, key); err != nil || !r.Expires.Equal(want) {
			s.Errorf("%s expires at %v (%v), want %v", key, r.Expires, err, want)
		}
	}
	tx := s.c.Begin(ctx)
	tx.PutWith(a, nil, client.TTL(time.Hour))
	tx.PutWith(z, nil, client.TTL(time.Hour))
	tx.PutWith(z, []byte("1"), client.KeepTTL())
	s.check(tx.Commit())
	_, err := s.c.PutWith(ctx, a, []byte("kept"), client.KeepTTL())
	s.check(err)
	s.check(s.c.Txn(ctx, func(next *client.Tx) error {
		next.PutWith(a, []byte("kept again"), client.KeepTTL())
		next.Add(z, 1, client.TTL(time.Minute))
		r, err := next.Get(a)
		if r.Expires.IsZero() {
			s.Errorf("a transaction reads its own write as %+v", r)
		}
		return err
	}))
	wantTTL(a, tx.Version(), time.Hour)
	wantTTL(z, tx.Version(), time.Hour)
	options := map[time.Duration][]client.CompareOption{
		0: nil, time.Minute: {client.TTL(time.Minute)},
	}
	for ttl, opts := range options {
		v, err := s.c.SetTTL(ctx, a, opts...)
		s.check(err)
		wantTTL(a, v, ttl)
	}
	s.want("a", "kept again")
	_, err = s.c.SetTTL(ctx, s.key("missing"), client.TTL(time.Hour))
	if !errors.Is(err, client.ErrNotFound) {
		s.Errorf("setting the TTL of a missing key returned %v", err)
	}
	_, err = s.c.PutWith(ctx, s.key("new"), nil, client.KeepTTL())
	s.check(err)
	wantTTL(s.key("new"), 0, 0)
}
