package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// outage is a cluster with two keyspaces and three user ranges, which hold the keys that begin with
// "a", "k01" and "z".
type outage struct {
	nodes           []*testNode
	c               *client.Client
	api             *apiClient
	etcd, otherEtcd etcdClient
}

func newOutage(t *testing.T, clientBytes int64) *outage {
	ports := testport.Draw(t, 2)
	first := startNode(t, nil, stableLeases, withAPI, func(cfg *Config) {
		cfg.ClientBytes = clientBytes
		cfg.Etcd, cfg.EtcdKeyspaces = ports[0], []string{"other=" + ports[1]}
	})
	o := &outage{
		nodes: []*testNode{first}, c: openClient(t, first), api: first.api(t),
		etcd: etcdAt(t, ports[0]), otherEtcd: etcdAt(t, ports[1]),
	}
	first.split(t, 3)
	o.etcd.put(t, "create", "")
	o.otherEtcd.put(t, "create", "")
	for range 4 {
		if len(o.nodes) == 3 {
			first.healthy(t, 3, 0)
			eventually(t, "placement to pause", func(ctx context.Context) error { return o.pause(ctx, "") })
		}
		o.nodes = append(o.nodes, startNode(t, o.nodes, stableLeases))
	}
	return o
}

// isolate moves the range of a key to nodes 3 to 5, and returns its ID.
func (o *outage) isolate(t *testing.T, key []byte) (id uint64) {
	eventually(t, "the range to move", func(ctx context.Context) error {
		list, err := o.nodes[0].Lookup(ctx, &adminpb.LookupRequest{Start: key})
		if err != nil || len(list.GetRanges()) == 0 {
			return fmt.Errorf("no range: %w", err)
		}
		d, moved := list.GetRanges()[0].GetDescriptor_(), true
		id = d.GetRangeId()
		for _, p := range d.GetReplicas() {
			moved = moved && p.GetNodeId() >= 3
		}
		if moved {
			return nil
		}
		_, err = o.nodes[0].Operate(ctx, &adminpb.OperateRequest{
			RangeId: id,
			What:    &adminpb.OperateRequest_Relocate{Relocate: &adminpb.Relocate{Nodes: []uint64{3, 4, 5}}},
		})
		return fmt.Errorf("the range is %v: %w", d, err)
	})
	return id
}

// outageCall makes calls on keys that begin with key, in healthy ranges.
type outageCall func(ctx context.Context, key string) error

// calls returns the calls by their names in the manual.
func (o *outage) calls() map[string]outageCall {
	return map[string]outageCall{
		"Connect and get": o.connect,
		"Put, add, delete": func(ctx context.Context, key string) error {
			k := []byte(key)
			return errors.Join(errorOf(o.c.Put(ctx, k, []byte("1"))), errorOf(o.c.Add(ctx, k, 1)),
				errorOf(o.c.Delete(ctx, k)))
		},
		"Scan, delete a span": func(ctx context.Context, key string) error {
			for _, err := range o.c.ScanPrefix(ctx, []byte(key)) {
				if err != nil {
					return err
				}
			}
			return errorOf(o.c.DeleteRange(ctx, []byte(key), []byte(key+"z")))
		},
		"Transaction across ranges": func(ctx context.Context, key string) error {
			return putBoth(ctx, o.c, key, "k01"+key)
		},
		"Watch, and expiry of keys": o.watchExpiry,
		"Sessions, and so locks and elections": func(ctx context.Context, key string) error {
			s, err := o.c.NewSession(ctx, time.Minute)
			if err != nil {
				return err
			}
			return errors.Join(errorOf(s.Put(ctx, []byte(key), nil)), s.End(ctx))
		},
		"Public API: read, and write without a request ID": func(ctx context.Context, key string) error {
			return errors.Join(o.commit(ctx, key, ""),
				errorOf(o.api.Read(ctx, &apipb.ReadRequest{Keys: keysOf(key)})))
		},
		"Public API: write with a single-use ID, as Python does": o.commitOnce,
		"Public API: write with another request ID": func(ctx context.Context, key string) error {
			return o.commit(ctx, key, key)
		},
		"etcd: put, range, lease": func(ctx context.Context, key string) error {
			return errors.Join(errorOf(o.etcd.Put(ctx, &pb.PutRequest{Key: []byte(key)})),
				errorOf(o.etcd.Range(ctx, &pb.RangeRequest{Key: []byte(key)})),
				errorOf(o.etcd.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})))
		},
		"Change placement settings": o.pause,
	}
}

func (o *outage) pause(ctx context.Context, by string) error {
	return errorOf(o.nodes[0].Pause(ctx, &adminpb.PauseRequest{Paused: true, By: "test " + by}))
}

func (o *outage) commit(ctx context.Context, key, id string) error {
	r := &apipb.CommitRequest{RequestId: id, Writes: []*apipb.Write{putOf(key, "")}}
	return errorOf(o.api.Commit(ctx, r))
}

func (o *outage) commitOnce(ctx context.Context, key string) error {
	for {
		now, err := o.api.Read(ctx, &apipb.ReadRequest{})
		if err == nil {
			r := addition(fmt.Sprint(key, now.Snapshot), key)
			r.SingleUseId, r.Issued = true, now.Snapshot
			_, err = o.api.Commit(ctx, r)
		}
		if apiError(err).GetCode() != apipb.Code_REQUEST_ABORTED {
			return err
		}
	}
}

func (o *outage) connect(ctx context.Context, key string) error {
	c, err := client.Open(ctx, []string{o.nodes[0].cfg.Listen})
	if err != nil {
		return err
	}
	k := []byte(key)
	return errors.Join(errorOf(c.Put(ctx, k, nil)), errorOf(c.Get(ctx, k)), c.Close())
}

func (o *outage) watchExpiry(ctx context.Context, key string) error {
	v, err := o.c.PutWith(ctx, []byte(key), nil, client.TTL(time.Second))
	if err != nil {
		return err
	}
	for batch, err := range o.c.WatchKey(ctx, []byte(key), client.AfterVersion(v)) {
		if err != nil || len(batch.Events) > 0 {
			return err
		}
	}
	return errors.New("the watch ended without an event")
}

func putBoth(ctx context.Context, c *client.Client, a, b string) error {
	return c.Txn(ctx, func(tx *client.Tx) error {
		tx.Put([]byte(a), nil)
		tx.Put([]byte(b), nil)
		return nil
	})
}

func (f outageCall) within(ctx context.Context, timeout time.Duration, key string) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return f(ctx, key)
}

// load repeats all calls until the test ends, and also writes to the ranges that may be lost.
func (o *outage) load(t *testing.T) {
	calls := o.calls()
	calls["last range"] = func(ctx context.Context, key string) error {
		return putBoth(ctx, o.c, key, "z"+key)
	}
	calls["request ID in the last range"] = func(ctx context.Context, key string) error {
		return o.commit(ctx, "z"+key, key)
	}
	calls["other keyspace"] = func(ctx context.Context, key string) error {
		return errorOf(o.otherEtcd.Put(ctx, &pb.PutRequest{Key: []byte(key)}))
	}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	for name, call := range calls {
		running.Go(func() {
			n := 0
			_ = ctxtime.Every(t.Context(), 200*time.Millisecond, func() {
				n++
				_ = call.within(t.Context(), time.Second, fmt.Sprint("a/load/", name, n))
			})
		})
	}
}

// abandonLock leaves the staged lock of a dead coordinator, whose other lock is in the lost range.
// It waits until a read's error and the status name that range.
func (o *outage) abandonLock(t *testing.T, lost uint64) {
	v, err := o.c.Put(t.Context(), []byte("a/locked"), nil)
	noErrors(t, err)
	resp, err := friend.Of(o.c).Do(t.Context(), &kv.Request{
		Verb: kv.VerbLock, Flags: kv.FlagStage, Anchor: userKey("a/locked"),
		Identity: kv.Identity{Client: 7, Sequence: 1, Floor: hlc.Timestamp(v)},
		Ops:      []kv.Op{{Key: userKey("a/locked")}}, Others: [][]byte{userKey("z")},
	})
	if err != nil || resp.Count != kv.Staged {
		t.Fatalf("lock: %+v, %v", resp, err)
	}
	want := fmt.Sprintf("for unavailable range r%d", lost)
	eventually(t, "the awaited range to be named", func(ctx context.Context) error {
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, readErr := o.c.Get(short, []byte("a/locked"))
		s, err := o.nodes[0].Status(ctx, &adminpb.StatusRequest{})
		if !strings.Contains(fmt.Sprint(readErr), want) || !strings.Contains(s.String(), want) {
			return fmt.Errorf("status %v: %w", s, errors.Join(readErr, err))
		}
		return nil
	})
}

// documentedCalls returns, from one column of the manual's table, whether each call works.
func documentedCalls(t *testing.T, column int) map[string]bool {
	page, err := os.ReadFile("../docs/operate/unavailable-ranges.md")
	noErrors(t, err)
	works := map[string]bool{}
	for line := range strings.Lines(string(page)) {
		cells := strings.Split(strings.Trim(line, "| \n"), " | ")
		if len(cells) > 1 && cells[0] != "Call" {
			works[cells[0]] = cells[1+column] == "yes"
		}
	}
	return works
}

func (o *outage) check(t *testing.T, documented map[string]bool) {
	calls := o.calls()
	if len(documented) != len(calls) {
		t.Errorf("the manual lists %d calls, want %d", len(documented), len(calls))
	}
	var running sync.WaitGroup
	for name, call := range calls {
		running.Go(func() {
			timeout := 3 * time.Second
			if documented[name] {
				timeout = wait.Timeout
			}
			err := call.within(t.Context(), timeout, "a/during/"+name)
			if works, listed := documented[name]; !listed || works != (err == nil) {
				t.Errorf("%s: got error %v; in the manual: listed %v, works %v", name, err, listed, works)
			}
		})
	}
	running.Wait()
}

func TestCallsWhileARangeIsUnavailable(t *testing.T) {
	t.Parallel()
	keys := [][]byte{userKey("z"), {kv.SystemPrefix}, kv.KeyspaceHead("other")}
	for column, kind := range []string{"user", "system", "keyspace"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			o := newOutage(t, 64<<20)
			lost := o.isolate(t, keys[column])
			for name, call := range o.calls() {
				eventually(t, name, func(ctx context.Context) error { return call(ctx, "a/before/"+name) })
			}
			o.load(t)
			for _, n := range o.nodes[3:] {
				n.server.skipHandover.Store(true)
				n.end()
			}
			wait.For(t, "the range to lose its leader", func() bool {
				_, leader, _ := o.nodes[2].n.table.Route(keys[column])
				return leader != 3
			})
			if kind == "user" {
				o.abandonLock(t, lost)
			}
			o.check(t, documentedCalls(t, column))
		})
	}
}

// Each of these writes needs its stage's whole share of the budget.
func TestLargeWritesToALostRangeYieldTheirMemory(t *testing.T) {
	t.Parallel()
	o, value := newOutage(t, 1<<20), strings.Repeat("v", 300<<10)
	o.isolate(t, userKey("z"))
	o.isolate(t, kv.KeyspaceHead("other"))
	commit := func(ctx context.Context, id string, keys ...string) error {
		r := &apipb.CommitRequest{RequestId: id}
		for _, key := range keys {
			r.Writes = append(r.Writes, putOf(key, value))
		}
		return errorOf(o.api.Commit(ctx, r))
	}
	put := &pb.PutRequest{Key: []byte("k"), Value: []byte(value)}
	writes := map[string]outageCall{
		"put":         func(ctx context.Context, _ string) error { return commit(ctx, "", "z") },
		"batch":       func(ctx context.Context, _ string) error { return commit(ctx, "", "z1", "z2") },
		"transaction": func(ctx context.Context, id string) error { return commit(ctx, "", "a"+id, "z3") },
		"request ID":  func(ctx context.Context, id string) error { return commit(ctx, id, "z4") },
		"etcd":        func(ctx context.Context, _ string) error { return errorOf(o.otherEtcd.Put(ctx, put)) },
	}
	for _, stopped := range [][]*testNode{o.nodes[3:], o.nodes[2:3]} { // the majority, and then all
		for _, n := range stopped {
			n.server.skipHandover.Store(true)
			n.end()
		}
		for name, write := range writes {
			ended := make(chan error, 1)
			go func() { ended <- write.within(t.Context(), time.Hour, fmt.Sprint(len(stopped))) }()
			wait.For(t, name+" to hold memory", func() bool {
				return len(ended) > 0 || o.nodes[0].n.memory.Stats().Reserved >= len(value)
			})
			// A put that overtakes the write does not wait for its memory, and so does not end it.
			wait.For(t, name+" to yield to a put", func() bool {
				if _, err := o.etcd.Put(t.Context(), put); err != nil {
					t.Fatalf("a healthy keyspace, beside a stalled %s: %v", name, err)
				}
				return len(ended) > 0
			})
			if <-ended == nil {
				t.Errorf("%s succeeded on a lost range", name)
			}
		}
	}
}
