package process

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/loadtest"
)

// workload is what one tenant does again and again. Its functions return loadtest.ErrWrongData for
// a violation. Its data is bounded, so that the cluster's size can level off.
type workload struct {
	name, user string
	interval   time.Duration
	step       func(context.Context, *tenantClients) error
	// verify, if set, checks all data after the last step.
	verify func(context.Context, *tenantClients) error
	// ring and via are set if a watch follows the steps.
	ring *ring
	via  func(*tenantClients) protocol
}

const largeValueWorkload = "large values, gRPC"

func newWorkloads() []workload {
	const often, rarely = 100 * time.Millisecond, 2 * time.Second
	const smallValue, largeValue = 1 << 10, 1 << 20
	// A key is overwritten after five minutes, in which at least one event begins.
	onRing := func(
		name, user string, via func(*tenantClients) protocol, interval time.Duration, r *ring,
	) workload {
		return workload{
			name: name, user: user, interval: interval, via: via,
			step:   func(ctx context.Context, c *tenantClients) error { return r.step(ctx, via(c)) },
			verify: func(ctx context.Context, c *tenantClients) error { return r.verify(ctx, via(c)) },
		}
	}
	rings := func(
		name, user string, via func(*tenantClients) protocol, interval time.Duration, size int,
	) workload {
		r := newRing(user+"/ring/", int(5*time.Minute/interval), size)
		w := onRing(name, user, via, interval, r)
		w.ring = r
		return w
	}
	// The range of such a key is usually unloaded between two writes.
	idle := newScatteredRing(loadtest.SplitKeys(idlePrefix, idleRanges), smallValue)
	box, lock := &outbox{}, &fencedLock{}
	all := []workload{
		rings("keys, Go client", "pay", viaNative, often, smallValue),
		rings("keys, HTTP", "web", viaHTTP, often, smallValue),
		rings("keys, etcd", "kube", viaEtcd, often, smallValue),
		rings("keys, gRPC", "ads", viaGRPC, 2*often, smallValue),
		rings(largeValueWorkload, "media", viaGRPC, rarely, largeValue),
		onRing("keys in idle ranges", "ads", viaNative, time.Second, idle),
		{name: "TTLs, HTTP", user: "web", interval: time.Second / 2,
			step: (&expiries{prefix: "web/ttl/", via: viaHTTP, grace: expirySlack}).step},
		// As in etcd, a new leader gives every lease its full time again.
		{name: "leases, etcd", user: "kube", interval: time.Second / 2,
			step: (&expiries{prefix: "kube/leased/", via: viaEtcd, grace: 3 * time.Minute}).step},
		{name: "outbox, producer", user: "pay", interval: often, step: box.produce},
		{name: "outbox, consumer", user: "pay", interval: 3 * often, step: box.consume, verify: box.verify},
		// The generator audits the accounts too, but does not say when an audit has failed.
		{name: "audit of transfers", user: "pay", interval: rarely, step: verifyAccounts, verify: verifyAccounts},
		{name: "reads and updates", user: "ads", verify: verifyRecords},
	}
	for range 3 {
		all = append(all, workload{
			name: "lock", user: "pay", interval: time.Second, step: lock.contender(), verify: lock.verify,
		})
	}
	return all
}

// expiries checks that keys exist halfway through their TTL, and are gone a grace period after it.
type expiries struct {
	prefix       string
	via          func(*tenantClients) protocol
	grace        time.Duration
	count        int
	young, older []expiringKey
}

type expiringKey struct {
	key         string
	sent, acked time.Time
}

func (x *expiries) step(ctx context.Context, c *tenantClients) error {
	const ttl = 40 * time.Second
	p := x.via(c)
	// A step has the timeout of one request, so it must not catch up on a whole outage at once.
	const maxChecks = 2
	for i := 0; i < maxChecks && len(x.young) > 0 && time.Since(x.young[0].sent) > ttl/2; i++ {
		k := x.young[0]
		value, err := p.get(ctx, k.key)
		if err != nil {
			return err
		}
		if age := time.Since(k.sent); string(value) != k.key && age < ttl-expirySlack {
			return wrongData("%s holds %q after %v of its %v", k.key, value, age, ttl)
		}
		x.young, x.older = x.young[1:], append(x.older, k)
	}
	for i := 0; i < maxChecks && len(x.older) > 0 && time.Since(x.older[0].acked) > ttl+x.grace; i++ {
		if value, err := p.get(ctx, x.older[0].key); err != nil {
			return err
		} else if value != nil {
			return wrongData("%s has outlived its %v by %v", x.older[0].key, ttl, x.grace)
		}
		x.older = x.older[1:]
	}
	x.count++
	key, sent := fmt.Sprintf("%s%08d", x.prefix, x.count), time.Now()
	err := p.put(ctx, key, []byte(key), ttl)
	if err == nil {
		x.young = append(x.young, expiringKey{key, sent, time.Now()})
	}
	return err
}

const producedKey, consumedKey, outboxPrefix = "pay/orders/placed", "pay/orders/shipped", "pay/outbox/"

// outbox numbers orders, and queues each in the same transaction. The consumer must get all in order.
type outbox struct {
	produced, consumed progress
}

// progress is a counter that one client advances.
type progress struct {
	acked int64
	// unknown is how much the failed transactions since then may have added.
	unknown int64
}

// advance checks the value that a transaction has read, and records its result.
func (p *progress) advance(read, added int64, err error) error {
	switch {
	case err != nil:
		p.unknown += added
		return err
	case read < p.acked || read > p.acked+p.unknown:
		return wrongData("a counter is %d after %+v", read, *p)
	}
	*p = progress{acked: read + added}
	return nil
}

// readCounter returns 0 for a missing key.
func readCounter(tx *client.Tx, key string) (int64, error) {
	got, err := tx.GetAll([]byte(key))
	if err != nil || got[0].Value == nil {
		return 0, err
	}
	return strconv.ParseInt(string(got[0].Value), 10, 64)
}

func (o *outbox) produce(ctx context.Context, c *tenantClients) error {
	var last int64
	err := c.db.Txn(ctx, func(tx *client.Tx) (err error) {
		if last, err = readCounter(tx, producedKey); err != nil {
			return err
		}
		tx.Put([]byte(producedKey), fmt.Append(nil, last+1))
		return recipes.NewQueue(c.db, []byte(outboxPrefix)).PutIn(ctx, tx, fmt.Append(nil, last+1))
	})
	return o.produced.advance(last, 1, err)
}

func (o *outbox) consume(ctx context.Context, c *tenantClients) error {
	var last int64
	var items [][]byte
	err := c.db.Txn(ctx, func(tx *client.Tx) (err error) {
		if last, err = readCounter(tx, consumedKey); err != nil {
			return err
		}
		items, err = recipes.NewQueue(c.db, []byte(outboxPrefix)).TakeIn(tx, 100)
		tx.Put([]byte(consumedKey), fmt.Append(nil, last+int64(len(items))))
		return err
	})
	if err = o.consumed.advance(last, int64(len(items)), err); err != nil {
		return err
	}
	for _, item := range items {
		if last++; string(item) != fmt.Sprint(last) {
			return wrongData("the outbox has order %s in place of %d", item, last)
		}
	}
	return nil
}

// verify adds one more order, which checks the producer's counter, and then consumes all.
func (o *outbox) verify(ctx context.Context, c *tenantClients) error {
	err := o.produce(ctx, c)
	for before := int64(-1); err == nil && o.consumed.acked != before; {
		before = o.consumed.acked
		err = o.consume(ctx, c)
	}
	if err == nil && o.consumed != o.produced {
		return wrongData("the outbox has delivered %d of %d orders", o.consumed.acked, o.produced.acked)
	}
	return err
}

const tokenKey = "pay/ledger/token"

// fencedLock has contenders that each store their fencing token while they hold the lock.
type fencedLock struct {
	acked atomic.Int64 // a token that was stored
}

// stored reads the token, which must not be older than an acknowledged one.
func (l *fencedLock) stored(ctx context.Context, c *tenantClients) (token int64, err error) {
	acked := l.acked.Load()
	err = c.db.Txn(ctx, func(tx *client.Tx) (err error) {
		token, err = readCounter(tx, tokenKey)
		return err
	})
	if err == nil && token < acked {
		err = wrongData("the stored token is %d, but %d was acknowledged", token, acked)
	}
	return token, err
}

func (l *fencedLock) verify(ctx context.Context, c *tenantClients) error {
	_, err := l.stored(ctx, c)
	return err
}

// contender returns a step that keeps its session for as long as that lasts.
func (l *fencedLock) contender() func(context.Context, *tenantClients) error {
	var session *client.Session
	return func(ctx context.Context, c *tenantClients) (err error) {
		if session == nil {
			if session, err = c.db.NewSession(ctx, 10*time.Second); err != nil {
				return err
			}
		}
		held, err := recipes.NewMutex(c.db, []byte("pay/lock")).Lock(ctx, session)
		if err == nil {
			err = errors.Join(l.store(ctx, c, held), held.Unlock(ctx))
		}
		if ended := session.Err(); ended != nil {
			session, err = nil, errors.Join(err, ended)
		}
		return err
	}
}

func (l *fencedLock) store(ctx context.Context, c *tenantClients, held *recipes.Held) error {
	first, err := l.stored(ctx, c)
	if err != nil {
		return err
	}
	var second int64
	err = c.db.Txn(ctx, func(tx *client.Tx) (err error) {
		second, err = readCounter(tx, tokenKey)
		tx.Put([]byte(tokenKey), fmt.Append(nil, held.Token()))
		return errors.Join(err, held.Check(tx))
	})
	switch {
	case err != nil:
		return err
	case second != first || first >= held.Token():
		return wrongData("the holder of token %d read %d, and then %d", held.Token(), first, second)
	}
	l.acked.Store(held.Token())
	return nil
}

func verifyAccounts(ctx context.Context, c *tenantClients) error {
	accounts, total := 0, 0
	for row, err := range c.db.ScanPrefix(ctx, []byte(accountPrefix)) {
		if err != nil {
			return err
		}
		balance, _ := strconv.Atoi(string(row.Value)) // the total is then wrong
		accounts, total = accounts+1, total+balance
	}
	if accounts != enduringAccounts || total != 1000*enduringAccounts {
		return wrongData("%d accounts hold %d", accounts, total)
	}
	return nil
}

func verifyRecords(ctx context.Context, c *tenantClients) error {
	count := 0
	for _, err := range c.db.ScanPrefix(ctx, []byte(recordPrefix), client.KeysOnly()) {
		if err != nil {
			return err
		}
		count++
	}
	if count != enduringRecords {
		return wrongData("%d of %d records exist", count, enduringRecords)
	}
	return nil
}
