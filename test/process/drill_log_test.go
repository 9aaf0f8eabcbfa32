package process

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	longTTL  = 30 * time.Minute
	shortTTL = time.Second
	// expirySlack covers the difference that is tolerated between cluster time and elapsed time.
	expirySlack = 10 * time.Second

	// Keys with etcdPrefix are in the keyspace drillKeyspace, and all others are native.
	etcdPrefix       = "etcd/"
	drillKeyspace    = "orders"
	importedKeyspace = "imported"
	exportedKeyspace = "from-backup"
	importedKeys     = 300
)

// loggedOp is a put or a deletion. The zero value was never attempted.
type loggedOp struct {
	attempted bool
	// version is 0 unless the operation is acknowledged and must be kept. For etcd keys and for a
	// deleted prefix it is an upper bound.
	version client.Version
	acked   time.Time
}

// loggedKey is a key that is put once, with its name as the value, and may then be deleted.
type loggedKey struct {
	put, del loggedOp
	ttl      time.Duration
}

// drillLog writes to the cluster, and records each outcome without the cluster's help.
type drillLog struct {
	d      *drill
	client *client.Client
	etcd   []pb.KVClient
	stop   func()
	serial atomic.Int64
	// A tool has reported that transactions may be incomplete, or that keys may expire late.
	partialTransactions, lateExpiry bool

	mu     sync.Mutex
	keys   map[string]loggedKey
	newest map[string]client.Version // by prefix
}

func newDrillLog(d *drill) *drillLog {
	return &drillLog{
		d: d, stop: func() {}, keys: map[string]loggedKey{}, newest: map[string]client.Version{},
	}
}

// connect opens clients of the current site.
func (l *drillLog) connect() {
	d := l.d
	cl, err := client.Open(d.t.Context(), d.Endpoints(), client.WithCertificate(d.clientCerts(), "root"))
	d.must(err)
	d.t.Cleanup(func() { _ = cl.Close() })
	id, err := certs.LoadClient(d.clientCerts(), "root")
	d.must(err)
	l.client, l.etcd = cl, nil
	for _, at := range d.etcd {
		conn, err := grpc.NewClient("passthrough:///"+at,
			grpc.WithTransportCredentials(credentials.NewTLS(id.Client())))
		d.must(err)
		d.t.Cleanup(func() { _ = conn.Close() })
		l.etcd = append(l.etcd, pb.NewKVClient(conn))
	}
}

func (l *drillLog) load(prefix string, count int) {
	var ops []client.Op
	var keys []string
	for i := range count {
		key := fmt.Sprintf("%s%04d", prefix, i)
		keys, ops = append(keys, key), append(ops, client.PutOp([]byte(key), []byte(key)))
	}
	for i, r := range l.client.Batch(l.d.t.Context(), ops) {
		l.d.must(r.Err)
		l.keys[keys[i]] = loggedKey{put: loggedOp{true, r.Version, time.Now()}}
	}
}

func drillPrefixes() map[string]time.Duration {
	return map[string]time.Duration{
		"log/a": 0, "log/b": 0, "log/c": 0, "ttl/long": longTTL, "ttl/short": shortTTL, etcdPrefix: 0,
	}
}

func (l *drillLog) start() {
	ctx, cancel := context.WithCancel(l.d.t.Context())
	var writers sync.WaitGroup
	l.stop = func() { cancel(); writers.Wait() }
	for prefix, ttl := range drillPrefixes() {
		writers.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprintf("%s%07d", prefix, l.serial.Add(1))
				if l.write(ctx, prefix, key, ttl, false) && i%4 == 0 {
					time.Sleep(100 * time.Millisecond)
					l.write(ctx, prefix, key, ttl, true)
				}
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
}

// write puts or deletes a key, and reports whether that was acknowledged.
func (l *drillLog) write(ctx context.Context, prefix, key string, ttl time.Duration, deletes bool) bool {
	record := func(op loggedOp) {
		l.mu.Lock()
		defer l.mu.Unlock()
		k := l.keys[key]
		if k.ttl = ttl; deletes {
			k.del = op
		} else {
			k.put = op
		}
		l.keys[key], l.newest[prefix] = k, max(l.newest[prefix], op.version)
	}
	record(loggedOp{attempted: true})
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	var version client.Version
	var err error
	switch k := []byte(key); {
	case prefix == etcdPrefix:
		kv, in := l.etcd[l.serial.Load()%int64(len(l.etcd))], keyspaceOption(drillKeyspace)
		if deletes {
			_, err = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: k}, in)
		} else {
			_, err = kv.Put(ctx, &pb.PutRequest{Key: k, Value: k}, in)
		}
		if err == nil {
			version, err = l.upperBound(ctx)
		}
	case deletes:
		version, err = l.client.Delete(ctx, k)
	case ttl > 0:
		version, err = l.client.PutWith(ctx, k, k, client.TTL(ttl))
	default:
		version, err = l.client.Put(ctx, k, k)
	}
	if err == nil {
		record(loggedOp{true, version, time.Now()})
	}
	return err == nil && version != 0
}

func keyspaceOption(name string) grpc.CallOption { return grpc.CallAuthority(name + ".keyspace") }

// upperBound returns a version above that of every acknowledged write.
func (l *drillLog) upperBound(ctx context.Context) (client.Version, error) {
	const clockOffsetMillis = 250
	v, err := l.client.Put(ctx, []byte("now"), nil)
	return client.Version(hlc.New(hlc.Timestamp(v).Wall()+clockOffsetMillis, 0)), err
}

// awaitWrites waits for a write to every prefix, and returns the newest version.
func (l *drillLog) awaitWrites() (last client.Version) {
	newest := func(prefix string) client.Version {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.newest[prefix]
	}
	for prefix := range drillPrefixes() {
		before := newest(prefix)
		wait.For(l.d.t, "a write to "+prefix, func() bool { return newest(prefix) > before })
		last = max(last, newest(prefix))
	}
	return last
}

func (l *drillLog) update(change func(key string, k *loggedKey)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for key, k := range l.keys {
		change(key, &k)
		l.keys[key] = k
	}
}

func (l *drillLog) setDeletion(prefix string, del loggedOp) {
	l.update(func(key string, k *loggedKey) {
		if strings.HasPrefix(key, prefix) {
			k.del = del
		}
	})
}

func (l *drillLog) markDeleted(prefix string) {
	version, err := l.upperBound(l.d.t.Context())
	l.d.must(err)
	l.setDeletion(prefix, loggedOp{true, version, time.Now()})
}

// excuse stops expecting the acknowledged writes that a tool has reported as possibly lost.
func (l *drillLog) excuse(mayBeLost func(key string, v client.Version) bool) {
	count := 0
	l.update(func(key string, k *loggedKey) {
		for _, op := range []*loggedOp{&k.put, &k.del} {
			if op.version != 0 && mayBeLost(key, op.version) {
				op.version = 0
				count++
			}
		}
	})
	l.d.logf("the reported loss covers %d acknowledged writes", count)
}

func (l *drillLog) snapshot() map[string]loggedKey {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.keys)
}

// storedKey is a key as it was read back.
type storedKey struct {
	value   string
	expires bool
}

// readCluster returns the native keys and those of the keyspace.
func (l *drillLog) readCluster() (map[string]storedKey, error) {
	ctx, cancel := context.WithTimeout(l.d.t.Context(), wait.Timeout)
	defer cancel()
	data := map[string]storedKey{}
	for row, err := range l.client.Scan(ctx, nil, nil) {
		if err != nil {
			return nil, err
		}
		data[string(row.Key)] = storedKey{string(row.Value), !row.Expires.IsZero()}
	}
	rows, err := l.readKeyspace(ctx, drillKeyspace, false)
	for _, row := range rows.GetKvs() {
		data[string(row.Key)] = storedKey{value: string(row.Value)}
	}
	return data, err
}

func (l *drillLog) readKeyspace(ctx context.Context, name string, countOnly bool) (*pb.RangeResponse, error) {
	running := slices.IndexFunc(l.d.Nodes, func(p *process) bool { return isRunning(p) && p != l.d.corrupt })
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: countOnly}
	return l.etcd[running].Range(ctx, all, keyspaceOption(name), grpc.WaitForReady(true))
}

// check compares the data that read returns with the log. Writes may continue meanwhile.
func (l *drillLog) check(claim string, read func() (map[string]storedKey, error)) {
	d := l.d
	d.t.Helper()
	before, began := l.snapshot(), time.Now()
	data, err := read()
	if err != nil {
		d.t.Fatalf("%s, but the data cannot be read: %v", claim, err)
	}
	after := l.snapshot()
	var wrong []string
	certain, accounts, total := 0, 0, 0
	for key, k := range before {
		_, present := data[key]
		expired := k.ttl == shortTTL && k.put.version != 0 && !l.lateExpiry &&
			began.Sub(k.put.acked) > shortTTL+expirySlack
		mustExist := k.put.version != 0 && !after[key].del.attempted && k.ttl != shortTTL
		if mustExist || expired || k.del.version != 0 {
			if certain++; present != mustExist {
				wrong = append(wrong, fmt.Sprintf("%s: present is %v after %+v", key, present, k))
			}
		}
	}
	for key, got := range data {
		switch k := after[key]; {
		case strings.HasPrefix(key, "bank"):
			balance, _ := strconv.Atoi(got.value)
			accounts, total = accounts+1, total+balance
		case key != "now" && (!k.put.attempted || got != storedKey{key, k.ttl > 0}):
			wrong = append(wrong, fmt.Sprintf("%s: nobody wrote %+v", key, got))
		}
	}
	if !l.partialTransactions && (accounts != drillAccounts || total != 1000*drillAccounts) {
		wrong = append(wrong, fmt.Sprintf("%d accounts hold %d", accounts, total))
	}
	if slices.Sort(wrong); len(wrong) > 0 {
		d.t.Fatalf("%s, but %d keys are wrong, such as:\n%s", claim, len(wrong),
			strings.Join(wrong[:min(len(wrong), 10)], "\n"))
	}
	d.logf("%s, and %d keys match the log", claim, certain)
}
