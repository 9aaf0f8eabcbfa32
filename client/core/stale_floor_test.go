package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A compaction, restore or recovery has moved the GC threshold past a write's floor. The client may
// retry with a new floor only if no earlier attempt can have been applied.
func TestWriteBelowThresholdIsRetriedOnlyIfNotApplied(t *testing.T) {
	t.Parallel()
	writes := map[string]kv.Request{
		"procedure":      {Verb: kv.VerbRun, Key: key("a")},
		"put":            {Verb: kv.VerbPut, Key: key("a")},
		"delete":         {Verb: kv.VerbDelete, Key: key("a")},
		"batch":          {Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: key("a")}, {Key: key("b")}}},
		"range deletion": {Verb: kv.VerbDeleteRange, Key: key("a"), End: key("b"), Timestamp: 500},
	}
	for name, test := range map[string]struct {
		earlier func(c *Core, id uint64) (now time.Duration)
		retried bool
	}{
		"first attempt": {func(*Core, uint64) time.Duration { return 1 }, true},
		"after a refusal": {func(c *Core, id uint64) time.Duration {
			c.Response(1, 1, &kv.Response{ID: id, Code: kv.CodeNotLeader, Leader: 2})
			return 1
		}, true},
		"after a leadership loss": {func(c *Core, id uint64) time.Duration {
			c.Response(1, 1, &kv.Response{ID: id, Code: kv.CodeNotLeader, Leader: 2, MaybeApplied: true})
			return 1
		}, false},
		"with an unanswered attempt": {func(c *Core, _ uint64) time.Duration {
			c.Tick(1 + DefaultAttemptTimeout)
			return 1 + DefaultAttemptTimeout
		}, false},
	} {
		for verb, request := range writes {
			t.Run(name+"/"+verb, func(t *testing.T) {
				t.Parallel()
				checkStaleFloor(t, request, test.earlier, test.retried)
			})
		}
	}
}

func TestACallersWriteIDIsNeverReplaced(t *testing.T) {
	t.Parallel()
	id := kv.Identity{Client: 7, Sequence: 1, Floor: 400}
	checkStaleFloor(t, kv.Request{Verb: kv.VerbPut, Key: key("a"), Identity: id},
		func(*Core, uint64) time.Duration { return 1 }, false)
}

// checkStaleFloor starts a write, calls earlier with its first attempt, and rejects the last one.
func checkStaleFloor(
	t *testing.T, request kv.Request, earlier func(*Core, uint64) time.Duration, retried bool,
) {
	var last kv.Request
	var node ids.NodeID
	cfg := Config{
		Client: 1, Random: func() uint64 { return 0 }, PingAfter: time.Hour,
		RenewFloors: request.Verb != kv.VerbRun,
	}
	c := New(cfg, recorder{send: func(n ids.NodeID, r *kv.Request) { node, last = n, *r }})
	c.cache.merge(descriptor(2, 1, "\x20", "\x21", 1, 2, 3), 1)
	c.Stamp(1, 500)
	var out *kv.Response
	c.Start(1, &Call{Request: request, Done: func(r *kv.Response) { out = r }})
	now := earlier(c, last.ID)
	c.Stamp(now, 900)
	c.Response(now, node, &kv.Response{ID: last.ID, Code: kv.CodeUnknownOutcome})
	if !retried {
		if out == nil || out.Code != kv.CodeUnknownOutcome {
			t.Fatalf("got %+v, want an unknown outcome", out)
		}
		return
	}
	if out != nil || last.Identity.Floor != 900 {
		t.Fatalf("got %+v, and the last attempt has floor %d", out, last.Identity.Floor)
	}
	c.Response(now, node, &kv.Response{ID: last.ID, Timestamp: 950})
	if out == nil || out.Code != kv.CodeOK {
		t.Fatalf("got %+v after the retry", out)
	}
}

// A leader searches all versions above a write's floor, so an idle client's old stamp is expensive.
func TestFloorIsTheLaterOfTheStampAndTheCallersClock(t *testing.T) {
	t.Parallel()
	for given, want := range map[hlc.Timestamp]hlc.Timestamp{0: 500, 400: 500, 700: 700} {
		var sent kv.Identity
		c := New(Config{Client: 1, Random: func() uint64 { return 0 }, PingAfter: time.Hour},
			recorder{send: func(_ ids.NodeID, r *kv.Request) { sent = r.Identity }})
		c.cache.merge(descriptor(2, 1, "\x20", "\x21", 1, 2, 3), 1)
		c.Stamp(1, 500)
		request := kv.Request{Verb: kv.VerbRun, Key: key("a"), Identity: kv.Identity{Floor: given}}
		c.Start(1, &Call{Request: request, Done: func(*kv.Response) {}})
		if sent.Client != 1 || sent.Floor != want {
			t.Errorf("with floor %d, the write ID is %+v; want floor %d", given, sent, want)
		}
		checkStaleFloor(t, request, func(*Core, uint64) time.Duration { return 1 }, true)
	}
}
