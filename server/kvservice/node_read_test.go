package kvservice

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func nodeRead(keys int) *kv.Request {
	key := kv.UserKey(nil, []byte("k"))
	return &kv.Request{Verb: kv.VerbNodeRead, Key: key, Checks: slices.Repeat([]kv.Check{{Key: key}}, keys)}
}

func TestEachKeyOfANodeReadCountsTowardsTheRate(t *testing.T) {
	t.Parallel()
	const limit, keys = 1000, 20
	k := New(Config{UserRate: limit})
	c := &stream{k: k, charged: k.port.Connect("ann")}
	served, now := 0, time.Unix(1, 0)
	for range limit {
		if now = now.Add(time.Second / limit); c.refuseRate(nodeRead(keys), now) == nil {
			served += keys
		}
	}
	if served < limit || served > limit*12/10 {
		t.Errorf("got %d keys in a second, want %d", served, limit)
	}
}

func TestANodeReadMakesKeysHotUnlessItOnlyChecksThem(t *testing.T) {
	t.Parallel()
	for flags, want := range map[uint8]int{0: 1, kv.FlagKeysOnly: 0} {
		k, req := New(Config{}), nodeRead(1000)
		req.Flags = flags
		(&pending{stream: &stream{k: k}, request: req}).record(&kv.Response{})
		var records requestsServer
		k.cfg.Activity.Register(&records, func(context.Context) *access.Set { return nil })
		reply, err := records.HotKeys(t.Context(), &activitypb.HotKeysRequest{})
		if err != nil || len(reply.GetKeys()) != want {
			t.Errorf("with flags %x, the hot keys are %v (%v), want %d", flags, reply.GetKeys(), err, want)
		}
	}
}

func TestAnOpenStreamLearnsOfANewClusterVersionOnce(t *testing.T) {
	t.Parallel()
	d, err := openService(t, goodHello())
	if err != nil {
		t.Fatal(err)
	}
	d.table.answerAt = true
	for i, step := range []struct{ now, sent version.Cluster }{{0, 0}, {14, 14}, {14, 0}} {
		d.version.Store(uint64(step.now))
		d.write(kv.AppendRequests(nil, 0, gets(i, 1)))
		if got := d.responses(1)[0].ClusterVersion; got != uint32(step.sent) {
			t.Errorf("response %d reports version %d, want %d", i, got, step.sent)
		}
	}
}
