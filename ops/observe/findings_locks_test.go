package observe

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestStuckLockFindings(t *testing.T) {
	lock := func(change func(*Lock)) Lock {
		l := Lock{
			Key: newKey("", []byte("a\n"), false), Kind: "lock", HeldSeconds: 75, Waiting: 2,
			Holder: Contender{Session: "7f", Name: "job\x1b", Process: "app"}, Release: "release",
		}
		change(&l)
		l.Stuck = l.isStuck()
		return l
	}
	for _, c := range []struct {
		change func(*Lock)
		want   string
	}{
		{func(l *Lock) { l.Kind = "election" }, ""},
		{func(l *Lock) { l.Waiting = 0 }, ""},
		{func(l *Lock) { l.HeldSeconds = 9 }, ""},
		{func(*Lock) {}, `the lock "a\n" has been held for 1m15s by session 7f (job\x1b, app), with 2 waiters: stop the holder, or release the lock with "release"`},
		{
			func(l *Lock) { l.Key, l.HeldAtMost = newKey("k8s", []byte("a"), false), true },
			`the lock etcd k8s "a" has been held for at most 1m15s by lease 7f, with 2 waiters: stop the holder, or release the lock with "release" in keyspace k8s`,
		},
	} {
		got := ""
		for _, f := range findStuckLocks([]Lock{lock(c.change)}) {
			got += f.Text + ": " + f.Advice
		}
		if got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
	if found := findStuckLocks(slices.Repeat([]Lock{lock(func(*Lock) {})}, 9)); len(found) != maxStuckLocks {
		t.Errorf("%d findings", len(found))
	}
}

func TestTopLimitsItsSearchForLocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		searches, quorum := 0, false
		o := &Observer{conns: fakeNet{}, listLocks: func(ctx context.Context) (*Locks, error) {
			if searches++; !quorum {
				<-ctx.Done()
			}
			return &Locks{}, ctx.Err()
		}}
		top := func(opts TopOptions) *Top {
			report, err := o.Top(t.Context(), opts)
			if err != nil {
				t.Fatal(err)
			}
			return report
		}
		if top(TopOptions{}); searches != 0 {
			t.Error("searched for locks without the option")
		}
		began := time.Now()
		if !top(TopOptions{Locks: true}).LocksIncomplete || time.Since(began) > hedgeAfter+lockSearchTimeout {
			t.Errorf("without a quorum: took %v, or claimed a complete search", time.Since(began))
		}
		quorum = true
		for time.Since(began) < lockSearchInterval { // each report waits for the hung node
			top(TopOptions{Locks: true})
		}
		if incomplete := top(TopOptions{Locks: true}).LocksIncomplete; incomplete || searches != 2 {
			t.Errorf("with a quorum: %d searches, incomplete %v", searches, incomplete)
		}
	})
}

// Repeating a search that reached a fixed limit would find nothing more, and is the most costly.
func TestTopDoesNotHurryToRepeatASearchThatReachedItsLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		searches := 0
		o := &Observer{conns: fakeNet{}, listLocks: func(context.Context) (*Locks, error) {
			searches++
			return &Locks{Notes: []string{"only the first keys were searched"}, partial: true}, nil
		}}
		o.stuckLocks(t.Context())
		<-time.After(lockSearchInterval - time.Second)
		if !o.stuckLocks(t.Context()).incomplete || searches != 1 {
			t.Errorf("searched %d times, or claimed a complete search", searches)
		}
	})
}
