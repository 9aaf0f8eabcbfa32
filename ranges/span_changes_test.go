package ranges

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAValidationReadsOnlyTheKeysThatMayHaveChanged(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.leader(2)
	n.putExpiring("k", 1000, func(int) time.Duration { return time.Hour })
	w.sweepSteps(4)
	since := n.putTTL("k00500", "v", time.Second)
	for _, k := range []string{"l", "k00700", "a", "k00700"} {
		n.put(k, "v")
	}
	r := n.table.replica(2)
	plan := func() spanSearch {
		all := r.planChangeSearch([]kv.Check{{Key: key("k"), End: key("l")}}, since)
		return all.of(0)
	}
	s := plan()
	if !s.remembers || !slices.Equal(s.written, []string{string(key("k00700"))}) ||
		len(s.due) != 1 || string(s.due[0].Key) < string(key("k00450")) ||
		string(s.due[0].End) > string(key("k00550")) || s.later < w.wall+3500_000 {
		t.Errorf("the search is %+v", s)
	}

	// A sweep clears the bound of a segment before it has deleted the key.
	r.maint.expiry.sweeping = true
	r.maint.expiry.take(w.wall+1000, sweepSegments)
	if during := plan(); fmt.Sprint(during) != fmt.Sprint(s) {
		t.Errorf("during a sweep, the search is %+v instead of %+v", during, s)
	}
}

func TestASweepAfterThePlanHidesNoExpiry(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.leader(2)
	since := n.putTTL("k", "v", time.Second)
	r, span := n.table.replica(2), kv.Check{Key: key("a"), End: key("z")}
	search := r.planChangeSearch([]kv.Check{span}, since)
	w.sweepSteps(8)
	if newer, _, err := r.changesSince(span, since, search.of(0)); !newer || err != nil {
		t.Errorf("the tombstone was missed (%v): the versions are %q", err, n.versionsOf("k"))
	}
}

// The leader rotates and forgets its recent writes meanwhile, and sweeps some of the expired keys.
func TestSpansAreValidUntilOneOfTheirKeysChanges(t *testing.T) {
	t.Parallel()
	const keys = 300
	random := rand.New(rand.NewPCG(1, 1))
	w := oneNode(t, nil)
	n := w.leader(2)
	name := func(i int) string { return fmt.Sprintf("k%05d", i) }
	n.putExpiring("k", keys, func(int) time.Duration { return time.Hour })
	for range 300 {
		bounds := random.Perm(keys)[:4]
		slices.Sort(bounds)
		changed := min(bounds[random.IntN(4)]+random.IntN(3)-1, keys-1)
		since := n.putTTL(name(changed), "v", time.Second)
		switch random.IntN(3) {
		case 0:
			w.wall += 1000
		case 1:
			n.put(name(changed), "new")
		case 2:
			n.do(&kv.Request{Verb: kv.VerbDelete, Key: key(name(changed)), Identity: n.identity()})
		}
		for range random.IntN(3) {
			n.putExpiring("x", 20, func(int) time.Duration { return time.Hour })
			w.sweepSteps(random.IntN(5))
		}
		var checks []kv.Check
		valid := true
		for b := range slices.Chunk(bounds, 2) {
			checks = append(checks, kv.Check{Key: key(name(b[0])), End: key(name(b[1]))})
			valid = valid && (changed < b[0] || changed >= b[1])
		}
		for _, req := range []*kv.Request{
			{Verb: kv.VerbRefresh, Key: checks[0].Key, End: checks[0].End, Checks: checks[1:]},
			{Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: key("y")}}, Checks: checks},
		} {
			req.ExpectedVersion, req.Identity = since, n.identity()
			if r := n.do(req); r.Code == kv.CodeOK != valid {
				t.Fatalf("%v of the spans %v after key %d changed: %+v", req.Verb, bounds, changed, r)
			}
		}
		n.putTTL(name(changed), "v", time.Hour)
	}
}
