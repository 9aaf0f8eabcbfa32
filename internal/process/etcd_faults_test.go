package process

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

// etcdHistory is what clients of etcd's API were told. Revisions name the order in which everything
// claims to have happened, so the judge need not search for one.
type etcdHistory struct {
	mu      sync.Mutex
	highest int64 // revision of any answer
	claims  []claim
	tenures []tenure
}

// claim is an answer: the key had this value at this revision.
type claim struct {
	key, value string
	revision   int64
	least      int64 // that the revision may be, by the answers that had come before the request
}

// tenure is a time in which somebody had reason to think that he held the lock.
type tenure struct{ from, to time.Time }

// change is what a watch has said.
type change struct {
	key, value string // no value: deleted
	revision   int64
}

const (
	lockKey     = "lock"
	lockSeconds = 2
)

// readAndWrite reads or writes a register, with a value that nobody else writes.
func (h *etcdHistory) readAndWrite(ctx context.Context, conn *grpc.ClientConn) {
	h.mu.Lock()
	c := claim{key: fmt.Sprint("register", rand.IntN(3)), least: h.highest}
	h.mu.Unlock()
	if kv := pb.NewKVClient(conn); rand.IntN(3) == 0 {
		c.value = fmt.Sprint(rand.Uint64())
		r, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(c.key), Value: []byte(c.value)})
		if err != nil {
			return
		}
		c.revision, c.least = r.Header.Revision, c.least+1
	} else {
		r, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(c.key)})
		if err != nil {
			return
		}
		if c.revision = r.Header.Revision; len(r.Kvs) > 0 {
			c.value = string(r.Kvs[0].Value)
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.highest, h.claims = max(h.highest, c.revision), append(h.claims, c)
}

// lock tries to take the lock. Mostly it gives it back; sometimes it leaves that to the lease.
func (h *etcdHistory) lock(ctx context.Context, conn *grpc.ClientConn) {
	expiry := time.Now().Add(lockSeconds * time.Second)
	leases := pb.NewLeaseClient(conn)
	lease, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: lockSeconds})
	if err != nil {
		return
	}
	take := creation(lockKey, fmt.Sprint(lease.ID))
	take.Success[0].GetRequestPut().Lease = lease.ID
	if r, err := pb.NewKVClient(conn).Txn(ctx, take); err == nil && r.Succeeded {
		held, abandoned := tenure{time.Now(), expiry}, rand.IntN(20) == 0
		time.Sleep(30 * time.Millisecond) // the work under the lock
		if now := time.Now(); !abandoned && now.Before(expiry) {
			held.to = now
		}
		h.mu.Lock()
		h.tenures = append(h.tenures, held)
		h.mu.Unlock()
		if abandoned {
			return
		}
	}
	_, _ = leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease.ID}) // or it expires
}

// judge returns the first thing that is wrong, given what a watcher has seen.
func (h *etcdHistory) judge(changes []change) error {
	of, locked := map[string][]change{}, false
	for i, c := range changes {
		if c.revision != int64(i)+2 {
			return fmt.Errorf("after revision %d the watch had %d", i+1, c.revision)
		}
		if c.key == lockKey {
			if locked == (c.value != "") {
				return fmt.Errorf("the lock was taken or given back twice: %+v", c)
			}
			locked = !locked
		}
		of[c.key] = append(of[c.key], c)
	}
	for _, c := range h.claims {
		var was change
		n, _ := slices.BinarySearchFunc(of[c.key], c.revision+1, func(x change, r int64) int {
			return int(x.revision - r)
		})
		if n > 0 {
			was = of[c.key][n-1]
		}
		if c.revision < c.least || c.value != was.value {
			return fmt.Errorf("a client was told %+v, and the watch had %+v", c, was)
		}
	}
	held := slices.DeleteFunc(slices.Clone(h.tenures), func(t tenure) bool { return t.to.Before(t.from) })
	slices.SortFunc(held, func(a, b tenure) int { return a.from.Compare(b.from) })
	for i := 1; i < len(held); i++ {
		if both := held[i-1].to.Sub(held[i].from); both > 0 {
			return fmt.Errorf("two held the lock, for %v", both)
		}
	}
	return nil
}

func TestTheJudgeOfEtcdsHistoriesSeesWhatIsWrong(t *testing.T) {
	t.Parallel()
	at := func(s int64) time.Time { return time.Unix(s, 0) }
	right := []change{{"k", "a", 2}, {"k", "b", 3}}
	for name, c := range map[string]struct {
		h       *etcdHistory
		changes []change
	}{
		"a stale read":    {&etcdHistory{claims: []claim{{"k", "a", 2, 3}}}, right},
		"an old value":    {&etcdHistory{claims: []claim{{"k", "a", 3, 3}}}, right},
		"a lost write":    {&etcdHistory{claims: []claim{{"k", "c", 4, 4}}}, right},
		"a lost event":    {&etcdHistory{}, right[1:]},
		"an event twice":  {&etcdHistory{}, append(right[:2:2], right[1])},
		"created twice":   {&etcdHistory{}, []change{{lockKey, "1", 2}, {lockKey, "2", 3}}},
		"an early expiry": {&etcdHistory{tenures: []tenure{{at(1), at(3)}, {at(2), at(4)}}}, right},
	} {
		if c.h.judge(c.changes) == nil {
			t.Errorf("%s passes", name)
		}
	}
}

// etcdIn connects to the API of etcd from a namespace.
func etcdIn(t *testing.T, space, address string) *grpc.ClientConn {
	soon := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second}
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial(space)),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: time.Second}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// Beside each node, and with it when it is cut off, clients read, write, watch and compete for a
// lock, while nodes are cut off, parted, stopped and killed.
func TestClientsOfEtcdAreToldOneHistoryWhileLeadersAreCutOff(t *testing.T) {
	long(t)
	t.Parallel()
	const address = "127.0.0.1:2379" // in each namespace
	c, net := startApart(t, 3, "--etcd", address)
	ctx, stop := context.WithCancel(t.Context())
	follows, enough := context.WithCancel(t.Context())
	var h etcdHistory
	var clients, watchers sync.WaitGroup
	defer func() { stop(); enough(); clients.Wait(); watchers.Wait() }()
	var seen [3][]change
	var reached [3]atomic.Int64
	for i := range c.nodes {
		conn := etcdIn(t, net.of(i+1), address)
		acts := []func(context.Context, *grpc.ClientConn){h.readAndWrite, h.readAndWrite, h.lock}
		for _, act := range acts {
			clients.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
					call, end := context.WithTimeout(ctx, time.Second)
					act(call, conn)
					end()
				}
			})
		}
		watchers.Go(func() {
			history(follows, []*grpc.ClientConn{conn}, func(r *pb.WatchResponse) int64 {
				for _, e := range r.Events {
					seen[i] = append(seen[i], changeOf(e.Kv))
					reached[i].Store(e.Kv.ModRevision)
				}
				return reached[i].Load() + 1
			})
		})
	}
	seed := cmp.Or(*partitionSeed, rand.Uint64())
	t.Logf("-process.seed=%d -process.partitions=%v", seed, *partitionTime)
	random := rand.New(rand.NewPCG(seed, 0))
	next := func() fault {
		if p := c.nodes[random.IntN(3)]; random.IntN(5) == 0 {
			return fault{"killed", p.kill, p.start, 0}
		}
		return c.anyFault(random, net)
	}
	const least = 200 // answers, without which the test would not have happened
	nemesis(t, random, *partitionTime, new(atomic.Int64), next)
	c.healthy(time.Minute)
	eventually(t, time.Minute, "clients are answered", func() bool {
		h.mu.Lock()
		defer h.mu.Unlock()
		return len(h.claims) >= least && len(h.tenures) >= least/20
	})
	stop()
	clients.Wait()
	eventually(t, time.Minute, "each watcher has all", func() bool {
		return min(reached[0].Load(), reached[1].Load(), reached[2].Load()) >= h.highest
	})
	enough()
	watchers.Wait()
	t.Logf("%d answers, %d times the lock, %d revisions", len(h.claims), len(h.tenures), h.highest)
	for i, changes := range seen {
		if err := h.judge(changes); err != nil {
			t.Errorf("by the watcher at n%d: %v", i+1, err)
		}
	}
}

func changeOf(kv *mvccpb.KeyValue) change {
	return change{string(kv.Key), string(kv.Value), kv.ModRevision}
}
