package admission

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/server/fairshare"
)

func TestWhoIsCharged(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		caller, rateKey Caller
		tenant          fairshare.Tenant
		owner           string
	}{
		{Caller{User: "ann"}, Caller{User: "ann"}, fairshare.Tenant{User: "ann"}, "ann"},
		{Caller{Stream: 7}, Caller{Stream: 7}, fairshare.Tenant{Stream: 7}, ""},
		{Caller{Keyspace: "k"}, Caller{Keyspace: "k"}, fairshare.Tenant{Keyspace: "k"}, "k"},
		{Caller{User: "ann", Keyspace: "k"}, Caller{User: "ann"},
			fairshare.Tenant{Keyspace: "k", User: "ann"}, "ann"},
		{Caller{KeyspaceUser: "b", Keyspace: "k"}, Caller{Keyspace: "k"},
			fairshare.Tenant{Keyspace: "k", User: "b"}, "k"},
	} {
		if who := c.caller; who.RateKey() != c.rateKey || who.Tenant() != c.tenant || who.Owner() != c.owner {
			t.Errorf("%+v: rate of %+v, share of %+v, reserve of %q", who, who.RateKey(), who.Tenant(), who.Owner())
		}
	}
}

func TestALargeCallPassesAndLaterOnesRepayIt(t *testing.T) {
	t.Parallel()
	p, ann, now := &Port{Rate: 100}, Caller{User: "ann"}, time.Unix(1, 0)
	for _, n := range []int{0, 0, 105} { // the burst is 6
		if wait, ok := p.Reserve(ann, now, n, 0); !ok || wait != 0 {
			t.Fatalf("%d requests: %v, %v", n, wait, ok)
		}
	}
	if _, ok := p.Reserve(ann, now, 1, time.Second/2); ok {
		t.Error("the debt was forgotten")
	}
	if wait, ok := p.Reserve(ann, now, 1, time.Second); !ok || wait != time.Second {
		t.Errorf("after a refusal: %v, %v", wait, ok)
	}
}

func TestOnlyIdleBucketsAreDropped(t *testing.T) {
	t.Parallel()
	p, ann, now := &Port{Rate: 100}, Caller{User: "ann"}, time.Unix(1, 0)
	p.Reserve(ann, now, 2000, 0)
	for i := range 10_000 {
		now = now.Add(time.Millisecond)
		p.Reserve(Caller{User: fmt.Sprint(i)}, now, 1, 0)
	}
	if _, ok := p.Reserve(ann, now, 1, 0); ok || len(p.buckets) > 100 {
		t.Errorf("%d buckets remain; the debt was forgotten: %v", len(p.buckets), ok)
	}
}
