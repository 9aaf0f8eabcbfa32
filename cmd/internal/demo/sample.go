package demo

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The sample is a small online shop. Every workload rewrites a fixed set of keys, so the data does
// not grow. The workloads ignore errors, which the Lab causes on purpose.

const (
	sampleUsers    = 200
	sampleProducts = 100
	sampleAccounts = 50
	// sampleOrders is the number of order keys, which are reused in turn.
	sampleOrders = 600

	hotKey    = "products/limited-edition-sneakers"
	configKey = "config/feature-flags"
	lockName  = "locks/nightly-report"

	// Three workers take turns with the lock, so it always has a holder and a waiter.
	lockWorkers = 3
	lockHeldFor = 8 * time.Second // the console warns about a longer wait
	sessionTTL  = 10 * time.Second

	// etcdCompactAfter is the number of etcd writes between compactions.
	etcdCompactAfter = 600
)

// sampleSplits returns the keys at which the sample's ranges begin.
func sampleSplits() []string {
	return []string{
		"config/", labPrefix, "locks/", "orders/", "orders/0300", "orders0", "products/", "users/",
	}
}

// sampleQuota limits the orders, whose bounds are among sampleSplits. With the old versions of one
// GC window they take about 0.5 MiB, so only the user can fill the quota.
func sampleQuota() *metapb.Quota {
	return &metapb.Quota{Prefix: []byte("orders/"), LimitBytes: 4 << 20}
}

func pick(i int, words ...string) string { return words[i%len(words)] }

func userKey(i int) []byte    { return fmt.Appendf(nil, "users/%04d", i) }
func productKey(i int) []byte { return fmt.Appendf(nil, "products/%04d", i) }
func accountKey(i int) []byte { return fmt.Appendf(nil, "accounts/%04d", i) }
func orderKey(i int) []byte   { return fmt.Appendf(nil, "orders/%04d", i%sampleOrders) }

func order(i int) []byte {
	return fmt.Appendf(nil, `{"order": %d, "user": "%s", "product": "%s", "state": %q}`,
		i, userKey(i*7%sampleUsers), productKey(i*13%sampleProducts),
		pick(i, "paid", "packed", "shipped"))
}

func featureFlags(revision int) []byte {
	return fmt.Appendf(nil, `{
  "checkout_v2": %t,
  "dark_mode": true,
  "free_shipping_above": 50,
  "rollout_percent": %d,
  "search_backend": %q
}`, revision%4 > 1, revision%10*10+10, pick(revision/3, "blue", "green"))
}

// sampleRows returns the initial native keys.
func sampleRows() (ops []client.Op) {
	for i := range sampleUsers {
		ops = append(ops, client.PutOp(userKey(i), fmt.Appendf(nil, `{"name": %q, "city": %q, "plan": %q}`,
			pick(i, "Ada", "Bao", "Chidi", "Dana", "Emil", "Fatima", "Gustavo"),
			pick(i, "Lagos", "Lima", "Oslo", "Osaka", "Pune"), pick(i, "free", "free", "pro"))))
	}
	for i := range sampleProducts {
		ops = append(ops, client.PutOp(productKey(i), fmt.Appendf(nil, `{"name": "%s %s", "cents": %d}`,
			pick(i, "Red", "Blue", "Green", "Black", "White"),
			pick(i, "anchor", "compass", "lantern", "raincoat", "rope", "sail", "telescope"),
			499+i*150)))
	}
	for i := range sampleAccounts {
		ops = append(ops, client.PutOp(accountKey(i), []byte("1000")))
	}
	for i := range sampleOrders {
		ops = append(ops, client.PutOp(orderKey(i), order(i)))
	}
	return append(ops, client.PutOp([]byte(configKey), featureFlags(0)),
		client.PutOp([]byte(hotKey), []byte(`{"name": "Limited edition sneakers", "cents": 19900}`)))
}

// sample is the shop's clients. Each has a name of its own in the list of clients.
type sample struct {
	storefront, checkout, reports *client.Client
	etcd                          []*grpc.ClientConn // one per node
}

// openSample connects the clients. The caller must call close, even after an error.
func openSample(ctx context.Context, native, etcd []string) (s *sample, err error) {
	s = &sample{}
	for name, c := range map[string]**client.Client{
		"demo-storefront": &s.storefront, "demo-checkout": &s.checkout, "demo-reports": &s.reports,
	} {
		if *c, err = openClient(ctx, native, name); err != nil {
			return s, err
		}
	}
	for _, address := range etcd {
		conn, err := dial(address, "demo-service-registry")
		if err != nil {
			return s, err
		}
		s.etcd = append(s.etcd, conn)
	}
	return s, nil
}

func (s *sample) close() {
	for _, c := range []*client.Client{s.storefront, s.checkout, s.reports} {
		if c != nil {
			_ = c.Close()
		}
	}
	for _, conn := range s.etcd {
		_ = conn.Close()
	}
}

// load writes the native keys.
func (s *sample) load(ctx context.Context) error {
	for _, r := range s.checkout.Batch(ctx, sampleRows()) {
		if r.Err != nil {
			return fmt.Errorf("write the sample data: %w", r.Err)
		}
	}
	// A few earlier versions, so that the key has a history from the start.
	_, err := s.reports.Put(ctx, []byte(configKey), featureFlags(1))
	return err
}

const sampleInstances = 12

// register writes the ith entry of a service registry through a node's etcd API.
func (s *sample) register(ctx context.Context, node, i int) (revision int64, err error) {
	instance := i % sampleInstances
	reply, err := etcdserverpb.NewKVClient(s.etcd[node]).Put(ctx, &etcdserverpb.PutRequest{
		Key: fmt.Appendf(nil, "/services/%s/%d",
			pick(instance/3, "cart", "checkout", "search", "storefront"), instance%3+1),
		Value: fmt.Appendf(nil, `{"address": "192.0.2.%d:8080", "load": %d}`, 10+instance, i*37%100),
	}, grpc.WaitForReady(true))
	return reply.GetHeader().GetRevision(), err
}

// loadEtcd creates the etcd keyspace "default" by using it.
func (s *sample) loadEtcd(ctx context.Context) error {
	for i := range sampleInstances {
		if _, err := s.register(ctx, 0, i); err != nil {
			return fmt.Errorf("write the sample etcd keyspace: %w", err)
		}
	}
	return nil
}

// run runs the workloads until ctx ends: about 50 reads and 10 writes per second.
func (s *sample) run(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	every := func(interval time.Duration, f func(ctx context.Context, i int)) {
		i := 0
		wg.Go(func() { repeat(ctx, interval, func(ctx context.Context) { i++; f(ctx, i) }) })
	}
	every(25*time.Millisecond, func(ctx context.Context, _ int) {
		_, _ = s.storefront.Get(ctx, []byte(hotKey))
	})
	every(200*time.Millisecond, func(ctx context.Context, _ int) {
		_, _ = s.storefront.Get(ctx, productKey(rand.IntN(sampleProducts)))
		_, _ = s.storefront.Get(ctx, userKey(rand.IntN(sampleUsers)))
	})
	every(200*time.Millisecond, func(ctx context.Context, i int) {
		_, _ = s.checkout.Put(ctx, orderKey(i), order(sampleOrders+i))
	})
	every(500*time.Millisecond, func(ctx context.Context, _ int) {
		_ = s.checkout.Txn(ctx, transfer)
	})
	every(15*time.Second, func(ctx context.Context, i int) {
		_, _ = s.reports.Put(ctx, []byte(configKey), featureFlags(1+i))
	})
	node, compactAt := 0, int64(etcdCompactAfter)
	every(time.Second, func(ctx context.Context, i int) {
		revision, err := s.register(ctx, node, i)
		if err != nil {
			node = (node + 1) % len(s.etcd)
		} else if revision > compactAt+etcdCompactAfter {
			_, _ = etcdserverpb.NewKVClient(s.etcd[node]).Compact(ctx,
				&etcdserverpb.CompactionRequest{Revision: compactAt})
			compactAt = revision
		}
	})
	for i := range lockWorkers {
		wg.Go(func() {
			for ; ctx.Err() == nil; ctxtime.Sleep(ctx, time.Second) {
				_ = s.takeTurns(ctx, fmt.Sprintf("report-worker-%d", i+1))
			}
		})
	}
}

// transfer moves money between two accounts.
func transfer(tx *client.Tx) error {
	from := rand.IntN(sampleAccounts)
	amount := 1 + rand.IntN(20)
	to := (from + amount) % sampleAccounts
	for account, change := range map[int]int{from: -amount, to: amount} {
		r, err := tx.Get(accountKey(account))
		if err != nil {
			return err
		}
		balance, _ := strconv.Atoi(string(r.Value)) // the user may have written anything
		tx.Put(accountKey(account), strconv.AppendInt(nil, int64(balance+change), 10))
	}
	return nil
}

// takeTurns acquires and releases the lock until its session or ctx ends.
func (s *sample) takeTurns(ctx context.Context, name string) error {
	session, err := s.reports.NewSession(ctx, sessionTTL, client.WithSessionName(name))
	if err != nil {
		return err
	}
	mutex := recipes.NewMutex(s.reports, []byte(lockName))
	for err == nil {
		var held *recipes.Held
		if held, err = mutex.Lock(ctx, session); err == nil {
			ctxtime.Sleep(ctx, lockHeldFor)
			err = held.Unlock(ctx)
		}
	}
	return errors.Join(err, session.End(ctx))
}
