package client_test

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// begin starts a session with a TTL of one second.
func begin(t *testing.T, c *client.Client) *client.Session {
	t.Helper()
	s, err := c.NewSession(t.Context(), client.MinSessionTTL, client.WithSessionName("test"))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func keys(t *testing.T, c *client.Client) (all []string) {
	t.Helper()
	for row, err := range c.Scan(t.Context(), nil, nil) {
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, string(row.Key))
	}
	return all
}

func attach(t *testing.T, s *client.Session, names ...string) {
	t.Helper()
	for _, name := range names {
		if _, err := s.Put(t.Context(), []byte(name), []byte("held")); err != nil {
			t.Fatal(err)
		}
	}
}

func TestKeyIsDeletedWithItsSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := startFake(t, 3)
		c, ctx := server.open(t), t.Context()
		server.Split("m")
		s := begin(t, c)
		attach(t, s, "a", "n", "overwritten", "stays", "z")
		if _, err := c.Put(ctx, []byte("overwritten"), nil); err != nil {
			t.Fatal(err)
		}
		if err := c.Txn(ctx, func(tx *client.Tx) error {
			tx.Detach(s, []byte("stays"))
			return nil
		}); err != nil {
			t.Fatal(err)
		}
		before, err := c.Put(ctx, []byte("overwritten"), []byte("again"))
		if err != nil {
			t.Fatal(err)
		}
		if err := s.End(ctx); err != nil {
			t.Fatal(err)
		}
		var gone []string
		versions := map[client.Version]bool{}
		for batch, err := range c.Watch(ctx, nil, nil, client.AfterVersion(before)) {
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range batch.Events {
				gone, versions[e.Version] = append(gone, string(e.Key)), true
			}
			if len(gone) >= 3 {
				break
			}
		}
		if slices.Sort(gone); !slices.Equal(gone, []string{"a", "n", "z"}) || len(versions) != 1 {
			t.Errorf("watchers saw %q deleted at %d versions, want 1", gone, len(versions))
		}
		if got := keys(t, c); !slices.Equal(got, []string{"overwritten", "stays"}) {
			t.Errorf("remaining keys: %q", got)
		}
		if err := s.Err(); !errors.Is(err, client.ErrSessionEnded) {
			t.Errorf("Err of an ended session is %v", err)
		}
		if _, err := s.Put(ctx, []byte("late"), nil); !errors.Is(err, client.ErrSessionEnded) {
			t.Errorf("a key was attached to an ended session: %v", err)
		}
	})
}

func TestSessionExpiresOnlyWithoutKeepAlives(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := startFake(t, 3)
		c, other := server.open(t), server.open(t)
		signs := make(chan struct{}, 100)
		server.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if r.Verb == kv.VerbKeepAlive {
				signs <- struct{}{}
			}
			return clienttest.Serve
		})
		s := begin(t, c)
		version, err := s.Put(t.Context(), []byte("held"), nil)
		if err != nil {
			t.Fatal(err)
		}
		for range 8 { // three keep-alives per TTL
			<-signs
		}
		if s.Err() != nil || len(keys(t, other)) != 1 {
			t.Fatalf("a session that is kept alive has ended: %v", s.Err())
		}
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
		<-s.Done()
		for batch, err := range other.Watch(t.Context(), nil, nil, client.AfterVersion(version)) {
			if err != nil {
				t.Fatal(err)
			}
			if len(batch.Events) > 0 {
				break // the dead client's key was deleted
			}
		}
		if left := keys(t, other); len(left) > 0 {
			t.Errorf("remaining keys: %q", left)
		}
	})
}

func TestSessionsCanBeListedAndEndedByOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := startFake(t, 1)
		c, operator := server.open(t), server.open(t)
		s := begin(t, c)
		attach(t, s, "a", "b")
		var all []client.SessionInfo
		for info, err := range operator.Sessions(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			all = append(all, info)
		}
		if len(all) != 1 || all[0].ID != s.ID() || all[0].Keys != 2 || all[0].Name != "test" ||
			all[0].TTL != client.MinSessionTTL || time.Since(all[0].Began) > time.Hour {
			t.Fatalf("%+v", all)
		}
		for _, want := range []bool{true, false} {
			if found, err := operator.EndSession(t.Context(), s.ID()); err != nil || found != want {
				t.Errorf("%v, %v, want %v", found, err, want)
			}
		}
		wait.Receive(t, "the session to notice that it was ended", s.Done())
		if got := keys(t, operator); len(got) > 0 {
			t.Errorf("remaining keys: %q", got)
		}
	})
}

// A client quickly notices that its session was ended, however long the TTL.
func TestTheEndOfALongSessionIsNoticedSoon(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := startFake(t, 1)
		c, operator := server.open(t), server.open(t)
		s, err := c.NewSession(t.Context(), client.MaxSessionTTL)
		if err != nil {
			t.Fatal(err)
		}
		err = c.Txn(t.Context(), func(tx *client.Tx) error {
			for i := range client.MaxSessionKeys {
				if err := tx.PutDuring(s, fmt.Append(nil, i), nil); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := operator.EndSession(t.Context(), s.ID()); err != nil {
			t.Fatal(err)
		}
		// The session is also full, but that must not be the reported error.
		if _, err := s.Put(t.Context(), []byte("k"), nil); !errors.Is(err, client.ErrSessionEnded) {
			t.Errorf("a put in an ended session: %v", err)
		}
		wait.Receive(t, "the session to notice that it was ended", s.Done())
	})
}

func TestInvalidSessionsAreRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startFake(t, 1).open(t)
		for _, ttl := range []time.Duration{0, -time.Second, time.Millisecond, 365 * 24 * time.Hour} {
			_, err := c.NewSession(t.Context(), ttl)
			if !errors.Is(err, client.ErrInvalid) ||
				err.Error() != fmt.Sprintf("session: invalid: the TTL is %v, but must be between 1s and 24h0m0s", ttl) {
				t.Errorf("%v: %v", ttl, err)
			}
		}
		s := begin(t, c)
		if _, err := s.Put(t.Context(), nil, nil); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("empty key: %v", err)
		}
		long := make([]byte, client.MaxKeyBytes)
		if _, err := s.Put(t.Context(), long, nil); !errors.Is(err, client.ErrTooLarge) {
			t.Errorf("long key: %v", err)
		}
	})
}

// Concurrent transactions cannot attach more keys than one transaction can delete. A session that
// exceeds the limit anyway must still be deleted completely.
func TestSessionKeyLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startFake(t, 1).open(t)
		s, err := c.NewSession(t.Context(), time.Minute) // must not expire during the test
		if err != nil {
			t.Fatal(err)
		}
		attach := func(group, count int) error {
			return c.Txn(t.Context(), func(tx *client.Tx) error {
				for i := range count {
					if err := tx.PutDuring(s, fmt.Appendf(nil, "%d/%d", group, i), nil); err != nil {
						return err
					}
				}
				return nil
			})
		}
		if err := attach(0, client.MaxSessionKeys+1); !errors.Is(err, client.ErrTooLarge) {
			t.Errorf("one transaction attaches too many keys: %v", err)
		}
		answers := make(chan error, 4)
		for g := range cap(answers) {
			go func() { answers <- attach(g, client.MaxSessionKeys/2) }()
		}
		for range cap(answers) {
			if err := <-answers; err != nil && !errors.Is(err, client.ErrTooLarge) {
				t.Error(err)
			}
		}
		if n := len(keys(t, c)); n == 0 || n > client.MaxSessionKeys {
			t.Errorf("%d keys are attached", n)
		}
		s.ForgetKeys()
		if err := attach(9, client.MaxSessionKeys); err != nil {
			t.Fatal(err)
		}
		if err := s.End(t.Context()); err != nil {
			t.Error(err)
		}
		if got := keys(t, c); len(got) > 0 {
			t.Errorf("%d keys are left", len(got))
		}
	})
}

// Within a transaction, the last write to a key also determines its session.
func TestLastWriteDeterminesTheKeysSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startFake(t, 1).open(t)
		first, second := begin(t, c), begin(t, c)
		err := c.Txn(t.Context(), func(tx *client.Tx) error {
			for _, key := range []string{"nobody's", "second's"} {
				if err := tx.PutDuring(first, []byte(key), nil); err != nil {
					return err
				}
			}
			tx.Put([]byte("nobody's"), nil)
			return tx.PutDuring(second, []byte("second's"), nil)
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := first.End(t.Context()); err != nil {
			t.Error(err)
		}
		if got := keys(t, c); len(got) != 2 {
			t.Errorf("remaining keys: %q", got)
		}
		if err := second.End(t.Context()); err != nil {
			t.Error(err)
		}
		if got := keys(t, c); !slices.Equal(got, []string{"nobody's"}) {
			t.Errorf("remaining keys: %q", got)
		}
	})
}

// The keys are so long that deleting them takes several transactions.
func TestSessionWithLongKeysEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startFake(t, 1).open(t)
		s := begin(t, c)
		for i := range 8 {
			err := c.Txn(t.Context(), func(tx *client.Tx) error {
				for j := range 20 {
					key := append(fmt.Appendf(nil, "%d/%d/", i, j), make([]byte, 60_000)...)
					if err := tx.PutDuring(s, key, nil); err != nil {
						return err
					}
				}
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
		}
		if err := s.End(t.Context()); err != nil {
			t.Error(err)
		}
		if got := keys(t, c); len(got) > 0 {
			t.Errorf("%d keys are left", len(got))
		}
	})
}

// Detaching a key from the wrong session does not affect its real attachment.
func TestAPlainWriteAfterADetachmentStays(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startFake(t, 1).open(t)
		first, second := begin(t, c), begin(t, c)
		attach(t, first, "k")
		err := c.Txn(t.Context(), func(tx *client.Tx) error {
			if err := tx.PutDuring(second, []byte("k"), nil); err != nil {
				return err
			}
			tx.Detach(first, []byte("k"))
			tx.Put([]byte("k"), []byte("plain"))
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range []*client.Session{first, second} {
			if err := s.End(t.Context()); err != nil {
				t.Error(err)
			}
		}
		if got := keys(t, c); !slices.Equal(got, []string{"k"}) {
			t.Errorf("remaining keys: %q", got)
		}
		if _, err := first.Put(t.Context(), []byte("k"), nil); !errors.Is(err, client.ErrSessionEnded) {
			t.Errorf("an ended session: %v", err)
		}
	})
}

// Ending a session reads no values, which may be large. It neither deletes nor conflicts with keys
// that others have overwritten.
func TestTheEndOfASessionLeavesOthersAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := startFake(t, 3)
		c, ctx := server.open(t), t.Context()
		server.Split("m")
		s := begin(t, c)
		attach(t, s, "a", "b", "n", "x")
		other := server.open(t)
		must[client.Version](t)(other.Put(ctx, []byte("b"), []byte("taken")))
		server.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			for _, read := range r.Checks {
				if string(read.Key[1:]) == "b" && r.Verb != kv.VerbReserve {
					t.Errorf("%v accesses a key that another client has overwritten", r.Verb)
				}
			}
			if r.Verb == kv.VerbGet {
				t.Errorf("the value of %q was read", r.Key)
			}
			return clienttest.Serve
		})
		if found, err := c.EndSession(ctx, s.ID()); err != nil || !found {
			t.Fatalf("%v, %v", found, err)
		}
		server.Fates(nil)
		if all := keys(t, c); !slices.Equal(all, []string{"b"}) {
			t.Errorf("remaining keys: %q", all)
		}
	})
}

// Expired sessions share transactions, no session is split across two, and a live one is skipped.
func TestExpiredSessionsAreDeletedTogether(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, ctx := startFake(t, 1).open(t), t.Context()
		const live, large = 3, 40
		var ids []client.SessionID
		total := 0
		for i := range large + 2 {
			s, err := c.NewSession(ctx, time.Hour)
			if err != nil {
				t.Fatal(err)
			}
			count := 1
			if i >= large { // two of these do not fit into one transaction
				count = client.MaxSessionKeys/2 + 2
			}
			if err := c.Txn(ctx, func(tx *client.Tx) (err error) {
				for k := 0; k < count && err == nil; k++ {
					err = tx.PutDuring(s, fmt.Appendf(nil, "%02d/%d", i, k), nil)
				}
				return err
			}); err != nil {
				t.Fatal(err)
			}
			if ids = append(ids, s.ID()); i == live {
				continue
			}
			total += count
			if err := s.Expire(ctx); err != nil {
				t.Fatal(err)
			}
		}
		before, err := c.Put(ctx, []byte("00/0"), []byte("taken over"))
		if err != nil {
			t.Fatal(err)
		}
		if err := c.CleanUpSessions(ctx, ids); err != nil {
			t.Fatal(err)
		}
		if left := keys(t, c); !slices.Equal(left, []string{"00/0", "03/0"}) {
			t.Fatalf("%d keys are left, want 00/0 and 03/0", len(left))
		}
		endedAt, commits, deleted := map[string]client.Version{}, map[client.Version]bool{}, 0
		for batch, err := range c.Watch(ctx, nil, nil, client.AfterVersion(before)) {
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range batch.Events {
				session := string(e.Key[:2])
				if at, seen := endedAt[session]; seen && at != e.Version {
					t.Fatalf("the keys of session %s are deleted in two transactions", session)
				}
				endedAt[session], commits[e.Version] = e.Version, true
			}
			if deleted += len(batch.Events); deleted == total-1 {
				break
			}
		}
		if len(commits) != 2 {
			t.Errorf("%d transactions, want 2", len(commits))
		}
	})
}

// A transaction that is never ended gives its share of a session's keys back.
func TestForgottenTransactionReleasesItsClaims(t *testing.T) {
	t.Parallel()
	c, err := client.Open(t.Context(), clienttest.Start(t, 1).Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	s, err := c.NewSession(t.Context(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	fill := func() (*client.Transaction, error) {
		tx := c.Begin(t.Context())
		for i := range client.MaxSessionKeys {
			if err := tx.PutDuring(s, fmt.Append(nil, i), nil); err != nil {
				tx.Rollback()
				return nil, err
			}
		}
		return tx, nil
	}
	first, err := fill()
	if _, full := fill(); err != nil || !errors.Is(full, client.ErrTooLarge) {
		t.Fatalf("the first transaction got %v, and the second %v", err, full)
	}
	runtime.KeepAlive(first)
	wait.NoError(t, "the claims to be released", func() error {
		runtime.GC()
		_, err := fill()
		return err
	})
}

func TestAPrefetchedSessionMustStillExistAtTheCommit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startFake(t, 1).open(t)
		s := begin(t, c)
		err := c.Txn(t.Context(), func(tx *client.Tx) error {
			friend.Of(s).Prefetch(tx)
			if _, err := c.EndSession(t.Context(), s.ID()); err != nil {
				return err
			}
			_, _ = tx.Get([]byte("k")) // chooses a snapshot after the session's end
			return tx.PutDuring(s, []byte("k"), nil)
		})
		if left := keys(t, c); !errors.Is(err, client.ErrSessionEnded) || len(left) > 0 {
			t.Errorf("the transaction returned %v, and wrote %q", err, left)
		}
	})
}

// A lock's ticket key is a prefix of its holder's key, and must not be deleted before that.
func TestAnOversizedSessionDeletesNoKeyBeforeItsExtension(t *testing.T) {
	t.Parallel()
	for _, leading := range [][]string{nil, {"0"}} { // one of them puts the limit inside a pair
		synctest.Test(t, func(t *testing.T) {
			c := startFake(t, 1).open(t)
			s, padding := begin(t, c), string(make([]byte, 60_000))
			for _, key := range leading {
				attach(t, s, key+padding)
			}
			for i := range 40 {
				attach(t, s, fmt.Sprint(10+i, padding), fmt.Sprint(10+i, padding, "/"))
			}
			before, err := c.Put(t.Context(), []byte("start"), nil)
			if err = errors.Join(err, s.End(t.Context())); err != nil {
				t.Fatal(err)
			}
			var deleted []client.Version
			for b, err := range c.Watch(t.Context(), []byte("1"), []byte("5"), client.AfterVersion(before)) {
				if err != nil {
					t.Fatal(err)
				}
				for _, e := range b.Events {
					deleted = append(deleted, e.Version)
				}
				if len(deleted) == 80 {
					break
				}
			}
			for pair := range slices.Chunk(deleted, 2) {
				if pair[0] != pair[1] {
					t.Errorf("a pair of keys was deleted at %v", pair)
				}
			}
		})
	}
}
