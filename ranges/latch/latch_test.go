package latch

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// fake is a request in the latch test.
type fake struct {
	id               int
	h                Hold
	running, aborted bool
}

type fakeOp struct{ f *fake }

func (o fakeOp) Granted() { o.f.running = true }
func (o fakeOp) Aborted() { o.f.aborted = true }

// modes returns whether a hold writes and reads a key.
func (h *Hold) modes(k string) (writes, reads bool) {
	in := func(s Span) bool { return s.Start == k || s.Start < k && k < s.End }
	return slices.Contains(h.Keys, k) || h.End != "" && in(Span{h.Start, h.End}),
		slices.ContainsFunc(h.Reads, in)
}

// conflict is the definition of a conflict, for keys of one letter.
func conflict(a, b *Hold) bool {
	for k := 'a'; k <= 'z'; k++ {
		aWrites, aReads := a.modes(string(k))
		bWrites, bReads := b.modes(string(k))
		if aWrites && bReads || aReads && bWrites || aWrites && bWrites && (a.Exclusive || b.Exclusive) {
			return true
		}
	}
	return false
}

// Reference model: a request runs when it conflicts with no earlier unfinished request. Some
// requests are cancelled while they wait.
func TestLatchesAgreeWithAListOfRequests(t *testing.T) {
	t.Parallel()
	for seed := range uint64(200) {
		rng := rand.New(rand.NewPCG(seed, 2))
		var l Latches
		var live []*fake
		letter := func() string { return string(rune('a' + rng.IntN(6))) }
		for step := range 200 {
			if rng.IntN(2) == 0 || len(live) == 0 {
				f := &fake{id: step}
				f.h.Exclusive = rng.IntN(3) == 0
				switch a, b := letter(), letter(); {
				case rng.IntN(5) == 0 && a < b:
					f.h.Start, f.h.End, f.h.Exclusive = a, b, true
				case a != b:
					f.h.Keys = []string{a, b}
				default:
					f.h.Keys = []string{a}
				}
				for range rng.IntN(3) {
					s := Span{letter(), letter()}
					if s.End <= s.Start {
						s.End = ""
					}
					f.h.Reads = append(f.h.Reads, s)
				}
				live = append(live, f)
				l.Acquire(&f.h, fakeOp{f})
			} else {
				var running []int
				for i, f := range live {
					if f.running {
						running = append(running, i)
					}
				}
				i := running[rng.IntN(len(running))]
				if rng.IntN(3) == 0 {
					i = rng.IntN(len(live))
				}
				l.Release(&live[i].h)
				live = append(live[:i:i], live[i+1:]...)
				l.Resume()
			}
			for i, f := range live {
				want := true
				for _, o := range live[:i] {
					if conflict(&f.h, &o.h) {
						want = false
					}
				}
				if f.running != want {
					t.Fatalf("seed %d step %d: request %d runs: %v", seed, step, f.id, f.running)
				}
			}
		}
		l.Reset()
		for _, f := range live {
			if f.running == f.aborted || !f.h.Released() {
				t.Fatalf("seed %d: running %v, aborted %v", seed, f.running, f.aborted)
			}
		}
		if !l.Idle() {
			t.Fatal("reset left latches behind")
		}
	}
}

// hotKey queues requests for one key behind a lock. Each third only reads the key.
func hotKey(l *Latches, n int) (lock *fake, queue []*fake) {
	lock = &fake{h: Hold{Keys: []string{"k"}, Exclusive: true, Owner: "txn"}}
	l.Lock(&lock.h, fakeOp{lock})
	for i := range n {
		f := &fake{h: Hold{Keys: []string{"k"}, Exclusive: true}}
		if i%3 == 1 {
			f.h = Hold{Keys: []string{fmt.Sprint(i)}, Reads: []Span{{Start: "k"}}}
		}
		l.Acquire(&f.h, fakeOp{f})
		queue = append(queue, f)
	}
	return lock, queue
}

func TestAQueueOnOneKeyIsLinear(t *testing.T) {
	t.Parallel()
	_, queue := hotKey(new(Latches), 3000)
	for i, f := range queue {
		if f.h.blockers < 1 || f.h.blockers > 2 {
			t.Fatalf("request %d waits for %d holds", i, f.h.blockers)
		}
	}
}

// However requests are cancelled, one waits for another at most once per key or span.
func TestCancellationsDoNotMultiplyWaits(t *testing.T) {
	t.Parallel()
	kinds := []Hold{
		{Keys: []string{"k"}, Exclusive: true}, {Keys: []string{"j", "k", "l"}, Exclusive: true},
		{Start: "a", End: "z", Exclusive: true}, {Keys: []string{"k"}},
		{Reads: []Span{{Start: "k"}}}, {Keys: []string{"k"}, Reads: []Span{{"a", "z"}}, Exclusive: true},
	}
	for seed := range uint64(100) {
		rng, l := rand.New(rand.NewPCG(seed, 4)), new(Latches)
		queue := make([]*fake, 40)
		for i := range queue {
			queue[i] = &fake{h: kinds[(int(seed)+rng.IntN(2+int(seed)%5))%len(kinds)]}
			l.Acquire(&queue[i].h, fakeOp{queue[i]})
		}
		for _, i := range rng.Perm(len(queue) - 1) {
			l.Release(&queue[i+1].h)
			for _, f := range queue {
				const maxPairs = 9 // of the keys and spans of two holds
				if len(f.h.waiters) > maxPairs*len(queue) {
					t.Fatalf("seed %d: a hold has %d waiters", seed, len(f.h.waiters))
				}
			}
		}
	}
}

func TestALockTimeoutReachesTheWholeQueue(t *testing.T) {
	t.Parallel()
	var l Latches
	lock, queue := hotKey(&l, 30)
	background := &fake{h: Hold{Keys: []string{"k"}, Exclusive: true, Background: true}}
	l.Acquire(&background.h, fakeOp{background})
	if l.AbortBackground(&lock.h); !background.aborted || queue[0].aborted {
		t.Errorf("aborted: the background work %v, a request %v", background.aborted, queue[0].aborted)
	}
	l.AbortWaiters(&lock.h)
	l.Resume()
	for i, f := range queue {
		if f.running || !f.aborted {
			t.Errorf("request %d: running %v, aborted %v", i, f.running, f.aborted)
		}
	}
	if l.Release(&lock.h); !l.Idle() {
		t.Error("latches are left")
	}
}

func TestReadWaitsOnlyForWritesAtOrBelowItsTimestamp(t *testing.T) {
	t.Parallel()
	var l Latches
	early, late, open := &fake{}, &fake{}, &fake{}
	for _, f := range []*fake{early, late, open} {
		f.h.Keys = []string{"k"}
		l.Acquire(&f.h, fakeOp{f})
	}
	early.h.Timestamp, late.h.Timestamp = 10, 20 // the hold named open has not been evaluated yet
	rd := &fake{}
	if l.Await("k", "", 9, fakeOp{rd}) || l.Await("j", "", 99, fakeOp{rd}) {
		t.Fatal("the read waits although no write conflicts")
	}
	if !l.Await("a", "z", 15, fakeOp{rd}) {
		t.Fatal("the read does not wait for the write below its timestamp")
	}
	if at, ok := l.Below("k", 15); at != 9 || !ok {
		t.Fatalf("a read of the key below its writes is at %d, %v", at, ok)
	}
	if at, ok := l.Below("j", 15); at != 15 || !ok {
		t.Fatalf("a read of another key got timestamp %d, %v", at, ok)
	}
	l.Release(&late.h)
	l.Resume()
	if rd.running {
		t.Fatal("the read was granted too early")
	}
	l.Release(&early.h)
	l.Resume()
	if !rd.running {
		t.Fatal("the read is still waiting")
	}
}
