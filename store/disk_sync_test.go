package store

import (
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/test/testseed"
)

const stallLimit = 1500 * time.Millisecond

// hangingDisk is a disk whose syncs can be blocked, with a manual clock.
type hangingDisk struct {
	mu    sync.Mutex
	freed sync.Cond
	hangs bool
	held  int // syncs that are blocked
	now   atomic.Int64
}

func (d *hangingDisk) options() Options {
	d.freed.L = &d.mu
	o := testOptions(errorfs.Wrap(vfs.NewMem(), d))
	o.Monotonic = func() time.Duration { return time.Duration(d.now.Load()) }
	return o
}

// MaybeError blocks sync operations while the disk hangs.
func (d *hangingDisk) MaybeError(op errorfs.Op) error {
	switch op.Kind {
	case errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo:
	default:
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.held++
	d.freed.Broadcast()
	for d.hangs {
		d.freed.Wait()
	}
	d.held--
	return nil
}

func (d *hangingDisk) String() string { return "hanging disk" }

func (d *hangingDisk) hang(yes bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.hangs = yes
	d.freed.Broadcast()
}

// awaitHeld waits until a sync is blocked.
func (d *hangingDisk) awaitHeld() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for d.held == 0 {
		d.freed.Wait()
	}
}

func (d *hangingDisk) pass(t time.Duration) { d.now.Add(int64(t)) }

// Every code path that waits for a sync reports a stall. The stall clears when the sync finishes,
// and blocks neither readers nor handshakes with known peers.
func TestADiskThatHangsIsNoticedOnEverySyncPath(t *testing.T) {
	t.Parallel()
	for name, write := range map[string]func(s *Store) error{
		"raft log": func(s *Store) error {
			b := s.NewBatch()
			defer b.Close()
			if err := s.State().PutLocal(b, "k", []byte("v")); err != nil {
				return err
			}
			p, err := s.CommitSync(b)
			if err != nil {
				return err
			}
			return p.Wait()
		},
		"clock bound of an idle node": func(s *Store) error { return s.Identity().ExtendBound(77) },
		"final clock bound":           func(s *Store) error { return s.Identity().FinalizeBound(1) },
		"a peer's new incarnation":    func(s *Store) error { return s.Identity().RecordPeer(3, 9, 9) },
		"barrier": func(s *Store) error {
			b := s.NewBatch()
			defer b.Close()
			if err := s.State().PutLocal(b, "k", []byte("v")); err != nil {
				return err
			}
			return errors.Join(s.CommitNoSync(b), s.Sync())
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := &hangingDisk{}
			s := mustOpen(t, d.options())
			must(t, s.Identity().ExtendBound(50))
			must(t, s.Identity().RecordPeer(2, 5, 6))
			d.pass(time.Hour)
			if s.SyncStalled(0) {
				t.Fatalf("stalled for %v with no sync in progress", s.SyncAge())
			}
			d.hang(true)
			done := make(chan error, 1)
			go func() { done <- write(s) }()
			d.awaitHeld()
			d.pass(stallLimit)
			if s.SyncStalled(stallLimit) {
				t.Error("stalled at the limit, want only beyond it")
			}
			d.pass(time.Millisecond)
			if !s.SyncStalled(stallLimit) || s.Metrics().SyncAge != stallLimit+time.Millisecond {
				t.Errorf("not stalled; age %v", s.SyncAge())
			}
			// Handshakes and status reports use these calls, so they must not block while the disk
			// hangs.
			if r := s.Identity().Record(); r.Incarnation != 1 || r.Bound != 50 {
				t.Errorf("record %+v while the disk hangs", r)
			}
			must(t, s.Identity().RecordPeer(2, 5, 6))
			wantError(t, s.Identity().RecordPeer(2, 4, 6), ErrEarlierIncarnation)
			wantError(t, s.Identity().RecordPeer(2, 5, 7), ErrCopiedStore)
			d.hang(false)
			must(t, <-done)
			if s.SyncStalled(0) {
				t.Errorf("still stalled for %v after the sync", s.SyncAge())
			}
			must(t, s.Close())
		})
	}
}

func TestAStoreWithoutAClockIsNeverStalled(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	b := s.NewBatch()
	must(t, s.State().PutLocal(b, "k", []byte("v")))
	p, err := s.CommitSync(b)
	must(t, err)
	if s.SyncStalled(0) || s.SyncAge() != 0 {
		t.Error("stalled")
	}
	must(t, p.Wait())
	b.Close()
}

// The oldest sync determines the age, in whatever order syncs finish. A linear search serves as the
// model.
func TestSyncAgeTracksTheOldestSync(t *testing.T) {
	t.Parallel()
	seed := testseed.One(t)
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	var now time.Duration
	s := &Store{}
	s.syncTracker.clock = func() time.Duration { return now }
	var marks []*runningSync
	var began []time.Duration
	for range 5000 {
		now += time.Duration(random.IntN(3))
		if i := random.IntN(8); i < len(marks) {
			s.syncTracker.end(marks[i])
			s.syncTracker.end(marks[i]) // a second end changes nothing
			marks = append(marks[:i], marks[i+1:]...)
			began = append(began[:i], began[i+1:]...)
		} else {
			m := &runningSync{}
			s.syncTracker.begin(m)
			marks, began = append(marks, m), append(began, now)
		}
		want := time.Duration(0)
		for _, b := range began {
			want = max(want, now-b)
		}
		if got := s.SyncAge(); got != want {
			t.Fatalf("%d in progress: age %v, want %v", len(marks), got, want)
		}
	}
}

func TestConcurrentSyncsLeaveNothingBehind(t *testing.T) {
	t.Parallel()
	var now atomic.Int64
	s := &Store{}
	s.syncTracker.clock = func() time.Duration { return time.Duration(now.Add(1)) }
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for range 2000 {
				must(t, s.syncTracker.during(func() error { _ = s.SyncAge(); return nil }))
			}
		})
	}
	wg.Wait()
	if s.SyncAge() != 0 || s.syncTracker.head != nil || s.syncTracker.tail != nil {
		t.Errorf("age %v after all syncs finished", s.SyncAge())
	}
}

// The bound decreases at a clean shutdown, and is then final for this incarnation.
func TestCleanShutdownRecordsFinalClockBound(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	s := mustOpen(t, o)
	must(t, s.Identity().ExtendBound(hlc.New(5000, 0)))
	must(t, s.Identity().FinalizeBound(hlc.New(9000, 0)))
	if b := s.Identity().Record().Bound; b != hlc.New(5000, 0) {
		t.Fatalf("finalizing raised the bound to %d", b)
	}
	must(t, s.Identity().FinalizeBound(hlc.New(3000, 4)))
	err := s.Identity().ExtendBound(hlc.New(6000, 0))
	if !errors.Is(err, ErrBoundFinalized) {
		t.Fatalf("the bound was extended after it was finalized: %v", err)
	}
	counter := s.Identity().Record().Counter
	must(t, s.Close())
	s = mustOpen(t, o)
	if r := s.Identity().Record(); r.Bound != hlc.New(3000, 4) || r.Counter != counter+1 {
		t.Errorf("after the restart %+v, counter before it %d", r, counter)
	}
	must(t, s.Identity().ExtendBound(hlc.New(6000, 0)))
	must(t, s.Close())
}

// A sync's latency is measured from its commit, not from the call to Wait, because one goroutine
// waits for several syncs in turn.
func TestSyncLatencyIsMeasuredFromCommit(t *testing.T) {
	t.Parallel()
	d := &hangingDisk{}
	s := mustOpen(t, d.options())
	before := s.Metrics().Syncs
	d.hang(true)
	var syncs []*PendingSync
	for range 5 {
		b := s.NewBatch()
		defer b.Close()
		must(t, s.State().PutLocal(b, "k", []byte("v")))
		p, err := s.CommitSync(b)
		must(t, err)
		syncs = append(syncs, p)
	}
	done := make(chan error, 1)
	go func() {
		var err error
		for _, p := range syncs {
			err = errors.Join(err, p.Wait())
		}
		done <- err
	}()
	d.awaitHeld()
	d.pass(time.Second)
	d.hang(false)
	must(t, <-done)
	after := s.Metrics().Syncs
	if n, sum := after.Count-before.Count, after.Sum-before.Sum; n != 5 || sum != 5*time.Second {
		t.Errorf("%d syncs took %v in total, want 5 syncs of one second each", n, sum)
	}
	must(t, s.Close())
}
