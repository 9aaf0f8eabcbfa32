package sim

import (
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/history"
)

// With Options.Additions, the transactors' keys are counters, of which a few are hot. Every delta
// is a large random number, so the difference between two versions tells package history which
// additions a version has, even if no client has learned their outcome.

const maxDelta = 1 << 44

// deriveAdditions computes the options of a run with additions from its seed.
func deriveAdditions(seed uint64) Options {
	switch p := stream(seed, concernAdditions+1<<8).IntN(100); {
	case p < 10:
		return withAdditions(seed, FocusScenes, false)
	case p < 25:
		return withSkew(withAdditions(seed, FocusScenes, false))
	case p < 35:
		return withSkew(withAdditions(seed, FocusTxns, false))
	default:
		return withAdditions(seed, FocusTxns, p < 50)
	}
}

// withSkew lets timestamps contradict real time. A commit passes the clock of its leader on to any
// range with which it shares a node, so the ranges have only one replica.
func withSkew(o Options) Options {
	o.Placement.Replicas, o.Placement.RequestInterval = 1, 0
	o.FaultInterval, o.Txns.Deaths = 8*o.FaultInterval, 0
	o.Backups, o.Gateways, o.Dormancy = false, 0, Dormancy{}
	return o
}

func withAdditions(seed uint64, focus Focus, calm bool) Options {
	o, r := focused(seed, focus, calm), stream(seed, concernAdditions+2<<8)
	o.Additions, o.Backups, o.Gateways = true, chance(r, 0.2), 3*r.IntN(2)
	if focus == FocusScenes {
		o.Duration = 8 * time.Second
	} else {
		// A dead coordinator stops the readers of its counters for about a second.
		// Eager clients overlap more, and a shorter run makes up for their cost.
		eager := time.Duration(1) << r.IntN(3)
		o.Txns.Clients, o.Txns.Think = 12, between(r, 10, 60)*time.Millisecond/(eager*eager)
		o.Duration /= eager
		o.Txns.Deaths, o.ReadPauses = o.Txns.Deaths/8, o.ReadPauses/10
		o.Txns.TargetedFaultEvery /= 3
	}
	if calm {
		o.Duration, o.Backups, o.Gateways = o.Duration/4, false, 0
	} else if o.Finalize = 0; chance(r, 0.2) {
		o.Finalize = never // see adding.begin
	}
	return o
}

// scenesWithAdditions is like directedScenes. In most, an addition overtakes another one, and a
// read must not see the later one alone.
func scenesWithAdditions() []string {
	return []string{
		"B01|G0|A02 P1", "B01|O0|A02 P1", "B01|I0|A02 P1", "B01|R03|A02 P1", "B01|U03|A02 P1",
		"A01|G0|A02 A03", "A01|O0|A02 A03", "A01|A02 A01 G0|V01", "A01|A01|A01|R01",
		"A01 L0|A02 G0|A01", "A01|A02|P0 A01|I0", "E0 A01|S A02|S G0",
	}
}

// adding is the state of a run with additions. The methods that other runs call accept nil.
type adding struct {
	sim  *Sim
	rand *rand.Rand
	hot  []string
	// others is the percentage of operations that do not commute. They wait until a counter has no
	// locks, so only few of them leave long runs of additions that overlap. If it is 0, the
	// transactions only add, and none may be refused.
	others  int
	watched bool
	locks   []addedLock
	commits map[txnID]hlc.Timestamp
	writers map[written][]txnID // the write IDs that each version stores
}

func newAdding(s *Sim) *adding {
	if !s.options.Additions {
		return nil
	}
	r := stream(s.options.Seed, concernAdditions)
	x := &adding{
		sim: s, rand: r, hot: txnKeys(), others: 4 << r.IntN(4), watched: chance(r, 0.4),
		commits: map[txnID]hlc.Timestamp{}, writers: map[written][]txnID{},
	}
	r.Shuffle(len(x.hot), func(i, j int) { x.hot[i], x.hot[j] = x.hot[j], x.hot[i] })
	x.hot = x.hot[:2+r.IntN(2)]
	if s.options.Calm && s.options.Seed%2 == 1 {
		x.others = 0
	}
	return x
}

// connect lets the transactors learn the ranges and the cluster version before the run's short
// time begins.
func (x *adding) connect() {
	if x == nil {
		return
	}
	s, open := x.sim, len(x.sim.transactors)
	start, end := txnSpan()
	scanned := func([]kv.KeyValue, *kv.Response) { open-- }
	for _, t := range s.transactors {
		t.c.scan(start, end, s.loop.now+convergeTimeout, scanned)
	}
	for s.err == nil && open > 0 {
		s.wait(50 * time.Millisecond)
	}
}

// begin starts the clients other than the transactors, and schedules a pending upgrade.
func (x *adding) begin() {
	if x == nil {
		return
	}
	s := x.sim
	if s.options.Finalize == never {
		s.options.Finalize = s.loop.now + between(x.rand, 0, s.options.Duration)
	}
	if s.beginGateways(); x.watched {
		s.watches.begin()
	}
}

// finish checks the watchers, and lets the backup catch up.
func (x *adding) finish() bool {
	if x == nil {
		return true
	}
	s := x.sim
	return (!x.watched || s.watches.finish()) && s.backups.catchUp() && s.awaitTransactions()
}

// draw chooses what an operation adds and puts. Some values leave space for only a few additions,
// and some are not numbers.
func (x *adding) draw(d *txnOp) {
	d.addition.Delta = 1 + x.rand.Int64N(maxDelta)
	if chance(x.rand, 0.4) {
		d.addition.Delta *= -1
	}
	switch n, p := x.rand.Int64N(3*maxDelta), x.rand.IntN(100); {
	case p < 20:
		d.value = strconv.FormatInt(math.MaxInt64-n, 10)
	case p < 30:
		d.value = strconv.FormatInt(math.MinInt64+n, 10)
	case p < 98:
		d.value = strconv.FormatInt(n, 10)
	}
}

// ttl sometimes gives an operation's additions a TTL, and otherwise returns 0.
func (x *adding) ttl(d *txnOp, keys []string) (ttl time.Duration) {
	if x == nil || len(keys) == 0 || !x.sim.options.Expiry || !chance(x.rand, 0.03) {
		return 0
	}
	for _, name := range keys {
		x.sim.expiring[string(userKey("%s", name))] = true
	}
	d.addition.HasTTL = true
	return time.Millisecond << x.rand.IntN(10)
}

// someHot returns at least one of the hot counters.
func (x *adding) someHot() []string {
	keys := slices.Clone(x.hot)
	x.rand.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	return keys[:1+x.rand.IntN(len(keys))]
}

// plan returns a transaction that adds to hot counters. It may read and write the other keys, and
// read the counters too if they need not commute.
func (x *adding) plan(t *transactor, commutes bool) *plan {
	p := &plan{}
	if !commutes || x.others > 0 && chance(x.rand, 0.4) {
		p = t.plan()
	}
	p.adds, p.pause = x.someHot(), p.pause/10
	isHot := func(name string) bool { return slices.Contains(x.hot, name) }
	if commutes {
		p.reads, p.writes = slices.DeleteFunc(p.reads, isHot), slices.DeleteFunc(p.writes, isHot)
		p.start, p.end, p.unchecked = nil, nil, ""
	}
	p.adds = slices.DeleteFunc(p.adds, func(k string) bool { return slices.Contains(p.writes, k) })
	p.deletes = p.deletes && len(p.writes) > 1
	return p
}

// useCounters runs one operation.
func (t *transactor) useCounters() {
	x := t.s.adding
	hot := x.someHot()
	if t.rand.IntN(100) >= x.others {
		t.transact(x.plan(t, true))
		return
	}
	switch p := t.rand.IntN(100); {
	case p < 15:
		t.transact(x.plan(t, false))
	case p < 30:
		t.get(hot[0])
	case p < 35:
		t.transact(&plan{reads: hot[:1]})
	case p < 45:
		t.add(hot[0])
	case p < 60:
		t.put(hot[0], chance(t.rand, 0.15))
	case p < 65:
		t.swap()
	case p < 75:
		t.readStrictly(append(hot, t.key()))
	case p < 85:
		t.view(hot)
	case p < 90:
		t.readPast()
	default:
		t.readFollowers()
	}
}

// checkTurns verifies that a transaction has not conflicted in a run that has only additions.
func (x *adding) checkTurns(t *txn, err error) {
	if x != nil && x.others == 0 && (t.attempts > 1 || err != nil) {
		x.sim.fail("additions took %d attempts without a fault, and returned %v: %s", t.attempts, err, t.d)
	}
}

// add is Client.Add, which returns the sum.
func (t *transactor) add(name string) {
	s := t.s
	d := s.txnHistory.begin("add")
	d.adds = []string{name}
	request := kv.Request{
		Verb: kv.VerbAdd, Key: userKey("%s", name), Value: strconv.AppendInt(nil, d.addition.Delta, 10),
	}
	if ttl := s.adding.ttl(d, d.adds); ttl > 0 {
		request.Lifetime = kv.For(ttl)
	}
	t.call(request, func(r *kv.Response) {
		switch s.txnHistory.wrote(d, r); r.Code {
		case kv.CodeOK:
			d.addition.Value = string(r.Value)
		case kv.CodeConflict:
			d.overflows, d.end = true, s.loop.now
		}
		t.next()
	})
}

// readFollowers scans all keys at a recent timestamp, on any replicas.
func (t *transactor) readFollowers() {
	s := t.s
	if t.c.core.HighestStamp() == 0 {
		t.next()
		return
	}
	d := s.txnHistory.begin("follower read")
	at := hlc.New(t.c.core.HighestStamp().Wall()-t.rand.Int64N(1<<t.rand.IntN(10)), 0)
	start, end := txnSpan()
	t.c.scanAt(at, kv.FlagAnyCopy, start, end, s.loop.now+callTimeout,
		func(rows []kv.KeyValue, last *kv.Response) {
			if last.Code == kv.CodeOK {
				d.order, d.end = history.Past, s.loop.now
				d.reads, d.readAt = scanned(rows, start, end), at
				s.count("follower_reads_of_counters")
			}
			t.next()
		})
}

// newRequest returns a request with a single-use ID whose guard is a hot counter.
func (x *adding) newRequest(now hlc.Timestamp) *singleUseRequest {
	d := x.sim.txnHistory.begin("single-use request")
	d.adds = x.someHot()
	r := &singleUseRequest{op: d, SingleUse: kv.SingleUse{
		Hash: x.rand.Uint64() | 1, Key: userKey("%s", d.adds[0]), Issued: now,
	}}
	slices.Sort(d.adds)
	for _, name := range d.adds {
		r.writes = append(r.writes, kv.Op{
			Key: userKey("%s", name), Value: strconv.AppendInt(nil, d.addition.Delta, 10), Add: true,
		})
	}
	return r
}

// writesWithAdditions returns all writes of an operation. They have no version if its outcome is
// unknown.
func (d *txnOp) writesWithAdditions() (writes []history.Row) {
	for _, name := range d.adds {
		w := d.addition
		w.Key, w.Version = name, uint64(d.at)
		writes = append(writes, w)
	}
	for _, name := range d.wrote {
		w := history.Row{Key: name, Version: uint64(d.at), Absent: name == d.deleted}
		if !w.Absent {
			w.Value = d.value
		}
		writes = append(writes, w)
	}
	return writes
}
