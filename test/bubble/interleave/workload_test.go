package interleave

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/history"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// nativeKeys come in groups of two registers and a counter. Each group begins in its own range.
var nativeKeys = []string{"a/0", "a/1", "a/n", "b/0", "b/1", "b/n", "c/0", "c/1", "c/n", "d/0", "d/1", "d/n"}

func isCounter(key string) bool { return key[len(key)-1] == 'n' }

// group returns the prefix of a key's group.
func group(key string) string { return key[:len(key)-1] }

// workload is the clients of one run, and their histories.
type workload struct {
	t       *testing.T
	cluster *cluster
	// There is one of each per node. The clients are separate, so that none passes a timestamp to another.
	clients             []*client.Client
	apiConns, etcdConns []*grpc.ClientConn

	native, etcd history.History
	values       atomic.Uint64
	newest       sync.Map       // key -> the newest history.Row that some client has seen
	background   sync.WaitGroup // watches, probes and calls that outlast their burst
	current      atomic.Pointer[burst]
}

// newWorkload connects the clients, and creates the ranges and the keyspace.
func newWorkload(t *testing.T, c *cluster) *workload {
	w := &workload{t: t, cluster: c}
	soon := backoff.Config{BaseDelay: 100 * time.Millisecond, MaxDelay: 100 * time.Millisecond}
	redial := grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: 5 * time.Second})
	for i, ip := range c.site.IPs() {
		w.clients = append(w.clients, c.hosts[i].Open(c.site.IPs()...))
		w.apiConns = append(w.apiConns, c.world.Clients.GRPC(ip+bubble.APIPort, redial))
		w.etcdConns = append(w.etcdConns, c.world.Clients.Etcd(ip, "interleave", redial).Conn)
	}
	for _, key := range append(c.extraRanges(), "a/", "b/", "c/", "d/") {
		wait.NoError(t, "a split", func() error { return w.split(t.Context(), key) })
	}
	wait.NoError(t, "the keyspace", func() error { return w.createKeyspace(t.Context()) })
	return w
}

// keepBusy writes to a key outside the history until ctx ends.
func (w *workload) keepBusy(ctx context.Context, key string) {
	for ; ctx.Err() == nil; time.Sleep(70 * time.Millisecond) {
		_, _ = w.clients[0].Put(ctx, []byte(key), nil)
	}
}

// value returns a value that no other write has.
func (w *workload) value() string { return "v" + strconv.FormatUint(w.values.Add(1), 10) }

func (w *workload) newestSeen(key string) history.Row {
	stored, _ := w.newest.Load(key)
	r, _ := stored.(history.Row)
	return r
}

// action is one way to read, write or watch.
type action struct {
	kind string
	run  func(*call)
}

// call is one run of an action.
type call struct {
	*workload
	*burst
	ctx     context.Context
	kind    string
	client  *client.Client
	key     string // one of the burst's registers, or a counter for a read
	follows bool   // it reacts to another call, and causes no further one
}

func (w *workload) newCall(ctx context.Context, b *burst, kind string) *call {
	return &call{
		workload: w, burst: b, ctx: ctx, kind: kind, client: pick(w.clients), key: pick(b.registers()),
	}
}

// do runs an action within the burst's timeout. The edits change the call first.
func (w *workload) do(b *burst, a action, edits ...func(*call)) {
	ctx, cancel := context.WithTimeout(context.Background(), b.timeout)
	defer cancel()
	c := w.newCall(ctx, b, a.kind)
	for _, edit := range edits {
		edit(c)
	}
	a.run(c)
}

func (c *call) history() *history.History {
	if c.protocol.isEtcd {
		return &c.etcd
	}
	return &c.native
}

func (c *call) begin(order history.Order) *history.Op { return c.history().Begin(c.kind, order) }

// finish records an operation of the Go client, with the outcome that its error promises.
func (c *call) finish(o *history.Op, err error) {
	switch {
	case err == nil:
		c.record(o, history.Succeeded)
	case errors.Is(err, client.ErrUnknownOutcome):
		c.record(o, history.Unknown)
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, client.ErrConflict),
		errors.Is(err, client.ErrCrossRange):
		c.record(o, history.Refused)
	default:
		if errors.Is(err, client.ErrInternal) {
			c.t.Errorf("%s failed: %v", o.Kind, err)
		}
		c.record(o, history.Unknown)
	}
}

// record adds an operation to its history. If it has written or revealed a new version, another
// client reads one of its keys at once.
func (c *call) record(o *history.Op, outcome history.Outcome) {
	if o.Outcome = outcome; outcome != history.Succeeded && len(o.Writes) == 0 {
		return
	}
	c.history().Add(o)
	if outcome != history.Succeeded {
		return
	}
	seen, isNew := slices.Concat(o.Writes, o.Reads), len(o.Writes) > 0
	for _, r := range seen {
		if r.Version > c.newestSeen(r.Key).Version {
			c.newest.Store(r.Key, r)
			isNew = true
		}
	}
	if !isNew || c.follows {
		return
	}
	a, key := c.protocol.get(), pick(seen).Key
	if chance(0.3) {
		a = pick(c.readers)
	}
	c.background.Go(func() {
		c.do(c.burst, a, func(next *call) {
			if next.follows = true; slices.Contains(c.registers(), key) || isCounter(key) {
				next.key = key
			}
		})
	})
}

func setVersion(writes []history.Row, version uint64) {
	for i := range writes {
		writes[i].Version = version
	}
}

// oneOf makes the choices that a seed fixes. The functions below it make those of concurrent
// goroutines, which no seed can fix.
func oneOf[T any](r *rand.Rand, list ...T) T { return list[r.IntN(len(list))] }

func pick[T any](list []T) T                        { return list[rand.IntN(len(list))] }
func chance(p float64) bool                         { return rand.Float64() < p }
func between(low, high time.Duration) time.Duration { return low + rand.N(high-low) }

// some returns at least one of the keys, in random order.
func some(keys []string) []string {
	keys = slices.Clone(keys)
	rand.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	return keys[:1+rand.IntN(len(keys))]
}

func asBytes(keys []string) (list [][]byte) {
	for _, key := range keys {
		list = append(list, []byte(key))
	}
	return list
}

// spanOf returns the smallest span that holds sorted keys.
func spanOf(keys []string) (start, end []byte) {
	return []byte(keys[0]), fmt.Append(nil, keys[len(keys)-1], "\x00")
}
