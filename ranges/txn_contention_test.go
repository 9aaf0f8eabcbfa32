package ranges

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// submit starts a commit.
func (c *coordinator) submit(commit *core.Commit) {
	c.commit = commit
	commit.Done = func(r *kv.Response) { c.result = new(*r) }
	c.core.Commit(c.Monotonic(), commit)
	c.run()
}

// The key b expires while it is locked. Its neighbour c, which was read, expires much later.
func TestExpiryStopsOnlyWritesThatDependOnTheValue(t *testing.T) {
	t.Parallel()
	two := []byte("2")
	for name, test := range map[string]struct {
		op       kv.Op
		versions string // empty for a conflict
	}{
		"put":    {kv.Op{Value: two}, "before1-2"},
		"delete": {kv.Op{Delete: true}, "before1-"},
		"update": {op: kv.Op{Value: two, Expect: kv.ExpectUnchanged}},
		"add":    {op: kv.Op{Value: two, Add: true}},
		"keep":   {op: kv.Op{Value: two, Lifetime: kv.Keep}},
	} {
		for _, parallel := range []bool{true, false} {
			t.Run(fmt.Sprint(name, " parallel ", parallel), func(t *testing.T) {
				c, op := newStaging(t), test.op
				c.holder("b").putTTL("b", "1", 50*time.Millisecond)
				since := c.holder("c").putTTL("c", "1", time.Hour)
				op.Key, op.ExpectedVersion = key("b"), since
				if !parallel || op.Add {
					c.core.NoteWait(c.Monotonic(), key("x"), time.Second)
				}
				c.delay = func(r *kv.Request) bool { return r.Verb == kv.VerbCommit || locksKey("x")(r) }
				c.submit(&core.Commit{Since: since, Writes: []kv.Op{
					op, {Key: key("c"), Expect: kv.ExpectUnchanged, ExpectedVersion: since}, {Key: key("x")},
				}})
				c.tick(1)
				c.deliverHeld()
				if test.versions == "" {
					wantCode(t, c.result, kv.CodeConflict)
					return
				}
				wantCode(t, c.result, kv.CodeOK)
				if got := c.holder("b").versionsOf("b"); got != test.versions {
					t.Errorf("got the versions %q, want %q", got, test.versions)
				}
			})
		}
	}
}

// A resolver aborts a staged transaction with any expired key, so only a record can commit it.
func TestCommitPastAnExpiryIsNotImplicit(t *testing.T) {
	t.Parallel()
	c := newStaging(t)
	c.holder("b").putTTL("b", "old", 5*time.Millisecond)
	c.delay = func(r *kv.Request) bool { return r.Verb == kv.VerbDecide || locksKey("x")(r) }
	c.write(0, "b", "x")
	c.wall += 10
	runWaiters(&c.held)
	c.run()
	c.recoverLocks(nil)
	c.deliverHeld()
	if got := c.outcome("b", "x"); got != kv.CodeLocked.String() {
		t.Errorf("got %q", got)
	}
}

// Keys expire about as fast as the batch is evaluated. It must not wait for the last of them.
func TestBlindBatchOutrunsExpiries(t *testing.T) {
	t.Parallel()
	clock := &runningClock{}
	w := oneNode(t, func(c *Config) {
		clock.Clock = c.Physical
		c.Clock = hlc.NewHybrid(clock, c.Clock.Peek(), time.Hour)
		c.Clock.SetBound(hlc.MaxTimestamp)
	})
	const keys = 200
	n := w.leader(2)
	n.putExpiring("k", keys, func(i int) time.Duration { return time.Duration(i+1) * time.Millisecond })
	req := &kv.Request{Verb: kv.VerbAtomic, Identity: n.identity()}
	for i := range keys {
		req.Ops = append(req.Ops, kv.Op{Key: key(fmt.Sprintf("k%05d", i)), Delete: true})
	}
	clock.runs = true
	wantCode(t, n.do(req), kv.CodeOK)
	if clock.ahead >= keys {
		t.Errorf("the batch read the clock %d times", clock.ahead)
	}
}

func TestContendedKeysAreNotLocked(t *testing.T) {
	t.Parallel()
	type waits = map[string]time.Duration
	scan := []kv.Check{{Key: key("y"), End: key("z")}}
	for name, test := range map[string]struct {
		add     bool
		waits   waits
		reads   []kv.Check
		phantom bool // a key appears in the scanned span
		locked  string
	}{
		"puts":                  {locked: "bx"},
		"hot put":               {waits: waits{"x": 9}, locked: "b"},
		"first counter is hot":  {add: true, waits: waits{"b": 9, "x": 1}, locked: "x"},
		"second counter is hot": {add: true, waits: waits{"b": 1, "x": 9}, locked: "b"},
		"scan":                  {add: true, reads: scan, locked: "b"},
		"phantom":               {add: true, reads: scan, phantom: true, locked: "b"},
		"scan elsewhere":        {add: true, reads: scan, waits: waits{"b": 9}, locked: "bx"},
	} {
		t.Run(name, func(t *testing.T) {
			c, locked, want := newStaging(t), "", kv.CodeOK
			c.holder("b").putTTL("b", "1", time.Hour)
			c.holder("x").putTTL("x", "1", time.Hour)
			since := c.holder("y").putTTL("y1", "v", time.Hour)
			if test.phantom {
				c.holder("y").putTTL("y2", "v", time.Hour)
				want = kv.CodeConflict
			}
			for k, wait := range test.waits {
				c.core.NoteWait(c.Monotonic(), key(k), wait)
			}
			c.delay = func(r *kv.Request) bool {
				if r.Verb == kv.VerbLock {
					locked += string(r.Ops[0].Key[1:])
				}
				return false
			}
			c.submit(&core.Commit{Since: since, Reads: test.reads, Writes: []kv.Op{
				{Key: key("b"), Value: []byte("1"), Add: test.add},
				{Key: key("x"), Value: []byte("1"), Add: test.add},
			}})
			wantCode(t, c.result, want)
			if locked != test.locked {
				t.Errorf("locked %q, want %q", locked, test.locked)
			}
		})
	}
}
