package sim

import (
	"bytes"
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// queue is a span whose items are deleted in order, so that its scans find runs of deleted keys.
// Items arrive by puts, transactions and bulk loads, some of them late, between deleted ones. No
// key is put twice. A scan must therefore return each item in its span that was acknowledged before
// its timestamp, and that nobody has tried to delete.
type queue struct {
	sim   *Sim
	rand  *rand.Rand
	items []*queueItem // by number; nil for a number that was left for a late item
	envs  []*txnEnv
	open  int
	past  []queueRead // earlier reads, which may be repeated
}

type queueItem struct {
	acked    time.Duration // 0 until then
	expires  bool
	deleting bool // a deletion may have been sent
	taken    bool // a transaction has been told that it deleted the item
}

type queueRead struct {
	at   hlc.Timestamp
	keys string
}

const (
	queuePrefix  = "o/"
	queueEnd     = "o0"
	queueClients = 3
	queueTimeout = 3 * time.Second
)

func itemKey(n int) []byte { return userKey("%s%05d", queuePrefix, n) }

func itemNumber(key []byte) (n int, ok bool) {
	digits, ok := bytes.CutPrefix(key, userKey(queuePrefix))
	n, err := strconv.Atoi(string(digits))
	return n, ok && err == nil
}

func (s *Sim) beginQueue() {
	if !s.options.Queues {
		return
	}
	q := &queue{sim: s, rand: stream(s.options.Seed, concernQueue)}
	s.queue = q
	for range queueClients {
		c := newClient(s, len(s.clients))
		s.clients = append(s.clients, c)
		e := newTxnEnv(c, q.rand)
		q.envs = append(q.envs, e)
		q.open++
		e.spawn(func() { q.run(e) })
	}
	s.beginEtcdScans(q.rand)
}

// expires reports whether a key is an item with a TTL. A nil queue has none.
func (q *queue) expires(key []byte) bool {
	n, ok := itemNumber(key)
	return ok && q != nil && q.items[n] != nil && q.items[n].expires
}

func (q *queue) run(e *txnEnv) {
	defer func() { q.open-- }()
	steps := []func(context.Context, *txnEnv){
		q.put, q.put, q.putTogether, q.load, q.take, q.take, q.take, q.deleteUpTo,
		q.read, q.read, q.read, q.readAgain, q.split,
	}
	for !q.sim.quiet && !e.c.dead {
		ctx, cancel := e.WithTimeout(context.Background(), queueTimeout)
		if e.Sleep(ctx, between(q.rand, 0, 250*time.Millisecond)) == nil {
			steps[q.rand.IntN(len(steps))](ctx, e)
		}
		cancel()
	}
}

// draw returns an unused number: the next but one, or sometimes a recent one that was left out.
func (q *queue) draw() int {
	n := len(q.items) - 1 - q.rand.IntN(40)
	if n < 0 || q.items[n] != nil || chance(q.rand, 0.5) {
		q.items = append(q.items, nil, nil)
		n = len(q.items) - 1
	}
	q.items[n] = &queueItem{}
	return n
}

func (q *queue) acknowledge(counter string, numbers ...int) {
	for _, n := range numbers {
		q.items[n].acked = q.sim.loop.now
		q.sim.count(counter)
	}
}

func (q *queue) put(ctx context.Context, e *txnEnv) {
	n := q.draw()
	r := blindPut(itemKey(n), nil)
	if q.items[n].expires = q.sim.options.Expiry && chance(q.rand, 0.4); q.items[n].expires {
		r.Lifetime = kv.For(between(q.rand, 20, 500) * time.Millisecond)
	}
	if resp, _ := e.Do(ctx, &r); resp.Code == kv.CodeOK {
		q.acknowledge("queue_puts", n)
	}
}

func (q *queue) putTogether(ctx context.Context, e *txnEnv) {
	numbers := []int{q.draw(), q.draw()}
	if e.runner.Txn(ctx, func(tx *flotilla.Tx) error {
		for _, n := range numbers {
			tx.Put(itemKey(n)[1:], nil)
		}
		return nil
	}) == nil {
		q.acknowledge("queue_commits", numbers...)
	}
}

// load sends one page of a bulk load, which ends with its first range.
func (q *queue) load(ctx context.Context, e *txnEnv) {
	numbers := []int{q.draw(), q.draw(), q.draw()}
	slices.Sort(numbers)
	r := kv.Request{Verb: kv.VerbIngest, Key: itemKey(numbers[0]), End: itemKey(numbers[2] + 1)}
	now, _ := e.Do(ctx, &kv.Request{Verb: kv.VerbGet, Key: r.Key, Flags: kv.FlagInstant})
	if r.Timestamp = now.Instant; now.Code != kv.CodeNotFound {
		return
	}
	for _, n := range numbers {
		r.Value = rows.Append(r.Value, rows.Row{Key: itemKey(n)})
	}
	resp, _ := e.Do(ctx, &r)
	for _, n := range numbers {
		if resp.Code == kv.CodeOK && bytes.Compare(itemKey(n), resp.ResumeKey) < 0 {
			q.acknowledge("queue_loads", n)
		}
	}
}

// take deletes the first items in a transaction.
func (q *queue) take(ctx context.Context, e *txnEnv) {
	var numbers []int
	if e.runner.Txn(ctx, func(tx *flotilla.Tx) error {
		numbers = nil
		first := tx.Scan([]byte(queuePrefix), []byte(queueEnd), flotilla.WithLimit(3))
		for row, err := range first {
			if err != nil {
				return err
			}
			n, _ := itemNumber(kv.UserKey(nil, row.Key))
			numbers, q.items[n].deleting = append(numbers, n), true
			tx.Delete(row.Key)
		}
		return nil
	}) != nil {
		return
	}
	for _, n := range numbers {
		if q.items[n].taken {
			q.sim.fail("item %d of the queue was taken twice", n)
		}
		q.items[n].taken = true
		q.sim.count("queue_takes")
	}
}

// deleteUpTo deletes the items below a cutoff. It first uses up the numbers there, because a
// deletion with an unknown outcome could still remove a late item.
func (q *queue) deleteUpTo(ctx context.Context, e *txnEnv) {
	cutoff := len(q.items) - 30
	if cutoff <= 0 {
		return
	}
	for n := range cutoff {
		q.items[n] = cmp.Or(q.items[n], &queueItem{})
		q.items[n].deleting = true
	}
	r := kv.Request{Verb: kv.VerbDeleteRange, Key: itemKey(0), End: itemKey(cutoff)}
	if resp, _ := e.Do(ctx, &r); resp.Code == kv.CodeOK {
		q.sim.count("queue_range_deletions")
	}
}

// scan returns the keys of the whole queue in ascending order.
func (q *queue) scan(
	ctx context.Context, e *txnEnv, at hlc.Timestamp, flags uint8,
) (read queueRead, ok bool) {
	r := kv.Request{Verb: kv.VerbScan, Key: userKey(queuePrefix), End: userKey(queueEnd)}
	if r.Timestamp, r.Flags = at, flags; chance(q.rand, 0.3) {
		r.Flags |= kv.FlagReverse
	}
	var keys []string
	for more := true; more; {
		resp, _ := e.Do(ctx, &r)
		if resp.Code != kv.CodeOK {
			return read, false
		}
		for _, row := range resp.Rows {
			keys = append(keys, string(row.Key))
		}
		r.Ahead = resp.Ahead
		if more, r.Timestamp = resp.More, resp.Timestamp; r.Flags&kv.FlagReverse != 0 {
			r.End = resp.ResumeKey
		} else {
			r.Key = resp.ResumeKey
		}
	}
	slices.Sort(keys)
	return queueRead{r.Timestamp, strings.Join(keys, " ")}, true
}

func (q *queue) read(ctx context.Context, e *txnEnv) {
	began := q.sim.loop.now
	read, ok := q.scan(ctx, e, 0, 0)
	if !ok {
		return
	}
	for n, item := range q.items {
		if item != nil && item.acked != 0 && item.acked < began &&
			!item.deleting && !item.expires && !strings.Contains(read.keys, string(itemKey(n))) {
			q.sim.fail("a scan that began at %s lacks item %d, acknowledged at %s", began, n, item.acked)
		}
	}
	q.past = append(q.past, read)
	q.sim.count("queue_reads")
}

// readAgain repeats a recent read, at any replica. Later gaps must not change its result.
func (q *queue) readAgain(ctx context.Context, e *txnEnv) {
	if len(q.past) == 0 {
		return
	}
	first := q.past[max(len(q.past)-1-q.rand.IntN(10), 0)]
	if again, ok := q.scan(ctx, e, first.at, kv.FlagAnyCopy); ok && again.keys != first.keys {
		q.sim.fail("a scan at %d returned %q, and later %q", first.at, first.keys, again.keys)
	} else if ok {
		q.sim.count("queue_reads_repeated")
	}
}

// split sometimes divides the queue among its recently deleted items.
func (q *queue) split(context.Context, *txnEnv) {
	if chance(q.rand, 0.1) {
		q.sim.splitAt(itemKey(max(len(q.items)-q.rand.IntN(40), 0)))
	}
}
