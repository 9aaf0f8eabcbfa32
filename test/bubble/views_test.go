package bubble_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// farTrip is the round trip to the nodes whose clocks the others learn late.
const farTrip = 60 * time.Millisecond

// A view reads quietKey, and then writtenKey, which is in another range.
const quietKey, writtenKey = "a", "w"

// views is a cluster in which one node's clock is fast. Nodes are named by their IDs.
type views struct {
	t      *testing.T
	w      *bubble.World
	site   *bubble.Site
	reader *client.Client // on another host than site.Client, which writes
	value  int
	missed []string
}

func newViews(t *testing.T, w *bubble.World, nodes, fast int, edits ...func(*server.Config)) *views {
	offsets := make([]time.Duration, 27)
	offsets[fast-1] = 100 * time.Millisecond
	v := &views{t: t, w: w, site: w.Site("a", nodes, append(edits, bubble.ClockOffsets(offsets...))...)}
	v.split(writtenKey)
	return v
}

func (v *views) split(key string) {
	call(v, adminpb.AdminClient.SplitRange, &adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(key))})
}

func call[In, Out any](v *views, method ops.Method[adminpb.AdminClient, In, Out], in In) {
	v.t.Helper()
	wait.NoError(v.t, fmt.Sprintf("a %T", in), func() error {
		_, err := ops.Call(v.t.Context(), v.site.Client(), method, in)
		return err
	})
}

func (v *views) must(err error) {
	v.t.Helper()
	if err != nil {
		v.t.Fatal(err)
	}
}

func (v *views) node(id uint64) *bubble.Node { return v.site.Nodes[id-1] }

// place pauses placement, and moves the range of writtenKey and all others. The first nodes lead.
func (v *views) place(written, others []uint64) {
	v.t.Helper()
	ctx, db := v.t.Context(), v.site.Client()
	call(v, adminpb.AdminClient.Pause, &adminpb.PauseRequest{Paused: true})
	wait.NoError(v.t, "the ranges to move", func() (left error) {
		list, err := ops.Call(ctx, db, adminpb.AdminClient.ListRanges, &adminpb.ListRangesRequest{})
		if err != nil || len(list.GetRanges()) < 3 {
			return fmt.Errorf("listed %v: %w", list, err)
		}
		for _, r := range list.GetRanges() {
			d, to := r.GetDescriptor_(), others
			if bytes.Equal(d.GetStart(), kv.UserKey(nil, []byte(writtenKey))) {
				to = written
			}
			request := &adminpb.OperateRequest{RangeId: d.GetRangeId()}
			switch {
			case len(d.GetReplicas()) != len(to) ||
				slices.ContainsFunc(to, func(n uint64) bool { return d.ReplicaOn(n) == nil }):
				request.What = &adminpb.OperateRequest_Relocate{Relocate: &adminpb.Relocate{Nodes: to}}
			case r.GetLeaderNode() != to[0]:
				request.What = &adminpb.OperateRequest_Transfer{Transfer: &adminpb.TransferTo{NodeId: to[0]}}
			default:
				continue
			}
			_, err := ops.Call(ctx, db, adminpb.AdminClient.Operate, request)
			left = fmt.Errorf("%v is not in place: %w", r, err)
		}
		return left
	})
	time.Sleep(7 * time.Second) // a new driver spares no node until it has confirmed its directory
}

// apart calls set for the links between a group of nodes and the others.
func (v *views) apart(group []uint64, set func(a bubble.Place, others ...bubble.Place)) {
	for _, id := range group {
		for i, other := range v.site.Nodes {
			if !slices.Contains(group, uint64(i+1)) {
				set(v.node(id), other)
			}
		}
	}
}

func (v *views) delay(group ...uint64) {
	v.apart(group, func(a bubble.Place, others ...bubble.Place) { v.w.Separate(farTrip, a, others...) })
}

func (v *views) readThrough(id uint64) { v.reader = v.w.Clients.Open(v.site.IPs()[id-1]) }

func (v *views) write() {
	v.t.Helper()
	v.value++
	_, err := v.site.Client().Put(v.t.Context(), []byte(writtenKey), []byte(strconv.Itoa(v.value)))
	v.must(err)
}

func readQuietKey(r client.Reader) error {
	if _, err := r.Get([]byte(quietKey)); !errors.Is(err, client.ErrNotFound) {
		return fmt.Errorf("reading a missing key returned %w", err)
	}
	return nil
}

// note records a miss unless the results have the last write.
func (v *views) note(how string, results ...[]byte) {
	if want := strconv.Itoa(v.value); len(results) == 0 || string(results[len(results)-1]) != want {
		v.missed = append(v.missed, fmt.Sprintf("%s returned %q after the write of %s", how, results, want))
	}
}

// check makes each kind of first read after a write, while an earlier view's round is in flight.
func (v *views) check() {
	v.t.Helper()
	ctx, key := v.t.Context(), []byte(writtenKey)
	reads := []func(client.Reader) error{
		func(r client.Reader) error {
			err := readQuietKey(r)
			got, _ := r.Get(key)
			v.note("a get", got.Value)
			return err
		},
		func(r client.Reader) error {
			got, err := r.GetAll([]byte(quietKey), key)
			if err == nil {
				v.note("GetAll", got[1].Value)
			}
			return err
		},
		func(r client.Reader) error {
			for _, err := range r.Scan([]byte(quietKey), []byte("b")) {
				return err
			}
			got, err := r.Get(key)
			v.note("a get after a scan", got.Value)
			return err
		},
	}
	for _, read := range reads {
		for _, explicit := range []bool{false, true} {
			var earlier sync.WaitGroup
			var earlierErr error
			earlier.Go(func() { earlierErr = v.reader.View(ctx, readQuietKey) })
			time.Sleep(farTrip * 2 / 3)
			v.write()
			if explicit {
				tx := v.reader.Begin(ctx)
				v.must(read(tx.NoConflict()))
				tx.Rollback()
			} else {
				v.must(v.reader.View(ctx, read))
			}
			earlier.Wait()
			v.must(earlierErr)
		}
	}
}

// trips returns the round trips that a view's first read takes over the far links.
func (v *views) trips() int {
	v.t.Helper()
	v.must(v.reader.View(v.t.Context(), readQuietKey)) // it may open connections
	began := time.Now()
	v.must(v.reader.View(v.t.Context(), readQuietKey))
	return int(time.Since(began).Round(farTrip) / farTrip)
}

func runViews(t *testing.T, scenario func(*testing.T, *bubble.World) *views) (missed []string) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) { missed = scenario(t, w).missed })
	return missed
}

// Only two nodes know of the write when the view begins. Later, one of them is the only one left.
func distantMajority(t *testing.T, w *bubble.World) *views {
	v := newViews(t, w, 5, 1)
	v.place([]uint64{1, 2, 3}, []uint64{5, 4, 3})
	v.readThrough(5)
	v.check()
	v.delay(1)
	if trips := v.trips(); trips != 0 {
		t.Errorf("a view waited %d round trips for the only distant node", trips)
	}
	w.Separate(0, v.site, v.site)
	v.delay(1, 2)
	v.check()
	v.node(2).Kill()
	w.Separate(0, v.site, v.site)
	v.delay(1, 3)
	v.check()
	v.node(2).Restart()
	v.node(5).Kill() // it ran the driver, and collected for the reader
	v.check()
	return v
}

// The range of the write has a quorum that the view's node cannot reach.
func cutOffMajority(t *testing.T, w *bubble.World) *views {
	v, ctx := newViews(t, w, 5, 1), t.Context()
	v.place([]uint64{1, 2, 3}, []uint64{5, 4, 3})
	v.readThrough(5)
	v.check()
	v.apart([]uint64{1, 2}, w.Cut)
	time.Sleep(time.Second)
	if trips := v.trips(); trips > 0 {
		t.Errorf("a second view beside an unavailable range waited for %d round trips", trips)
	}
	err := v.reader.View(ctx, func(r client.Reader) error {
		v.must(readQuietKey(r))
		got, err := r.Get([]byte(writtenKey))
		v.note("a get of an unchanged key", got.Value)
		return err
	})
	v.must(err)
	for name, read := range map[string]func(client.Reader) error{
		"a get":  func(r client.Reader) error { _, err := r.Get([]byte(writtenKey)); return err },
		"GetAll": func(r client.Reader) error { _, err := r.GetAll([]byte("b"), []byte(writtenKey)); return err },
		"a scan": func(r client.Reader) error {
			for _, err := range r.Scan(nil, nil) {
				return err
			}
			return nil
		},
	} {
		// The view cannot tell this write from one that was acknowledged before it began.
		err := v.reader.View(ctx, func(r client.Reader) error {
			v.must(readQuietKey(r))
			time.Sleep(time.Millisecond)
			v.write()
			return read(r)
		})
		if !errors.Is(err, client.ErrUnavailable) {
			v.missed = append(v.missed, fmt.Sprintf("%s of a newer write in an uncovered span returned %v", name, err))
		}
	}
	v.apart([]uint64{1, 2}, w.Heal)
	time.Sleep(3 * time.Second)
	v.check()
	return v
}

// Two nodes are silent, but every range has a quorum.
func twoDeadNodes(t *testing.T, w *bubble.World) *views {
	v := newViews(t, w, 5, 1)
	v.place([]uint64{1, 2, 3}, []uint64{5, 4, 3})
	v.readThrough(5)
	v.check()
	v.node(2).Kill()
	v.node(4).Kill()
	v.delay(1, 3)
	v.check()
	v.node(5).Kill() // now no driver lists the nodes, and only the written range is available
	v.write()
	v.must(v.reader.View(t.Context(), func(r client.Reader) error {
		got, err := r.Get([]byte(writtenKey))
		v.note("a get without a driver", got.Value)
		return err
	}))
	return v
}

func oneReplica(t *testing.T, w *bubble.World) *views {
	v, ctx := newViews(t, w, 4, 1), t.Context()
	rules, err := ops.FetchRules(ctx, v.site.Client())
	v.must(err)
	rules.Rules = append(rules.Rules, &metapb.Rule{Name: "one", Prefix: []byte(writtenKey), Replicas: 1})
	v.must(ops.StoreRules(ctx, v.site.Client(), rules))
	v.split("x")
	v.place([]uint64{1}, []uint64{4, 3, 2})
	v.readThrough(4)
	v.delay(1)
	v.check()
	v.node(1).Kill()
	v.must(v.reader.View(ctx, readQuietKey))
	return v
}

// The reader and its node have collected clocks before the write's majority existed.
func joinedMajority(t *testing.T, w *bubble.World) *views {
	v := newViews(t, w, 3, 4)
	v.readThrough(2)
	v.check()
	v.site.AddNode().Start()
	v.site.AddNode().Start()
	v.place([]uint64{4, 5, 3}, []uint64{1, 2, 3})
	v.delay(4, 5)
	v.check()
	return v
}

// The reader reaches only one node, which is not the driver's.
func twentySevenNodes(t *testing.T, w *bubble.World) *views {
	v := newViews(t, w, 5, 1)
	v.place([]uint64{1, 2, 3}, []uint64{5, 4, 3})
	for len(v.site.Nodes) < 27 {
		v.site.AddNode().Start()
	}
	for _, n := range v.site.Nodes[:26] {
		w.Cut(w.Clients, n)
	}
	v.readThrough(27)
	v.delay(1, 2)
	v.check()
	v.node(5).Kill()
	v.check()
	return v
}

func TestAViewMissesNoAcknowledgedWrite(t *testing.T) {
	for name, scenario := range map[string]func(*testing.T, *bubble.World) *views{
		"a distant majority": distantMajority, "a majority that is cut off": cutOffMajority,
		"two dead nodes": twoDeadNodes, "one replica": oneReplica,
		"a majority that has joined": joinedMajority, "27 nodes": twentySevenNodes,
	} {
		t.Run(name, func(t *testing.T) {
			for _, miss := range runViews(t, scenario) {
				t.Error(miss)
			}
		})
	}
}

func TestViewsLeaveDormantRangesAsleep(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		v := newViews(t, w, 3, 1, func(cfg *server.Config) { cfg.MaxLoadedReplicas = 1 })
		dormant := func() uint64 {
			status, _ := ops.Call(t.Context(), v.site.Client(), adminpb.AdminClient.Status,
				&adminpb.StatusRequest{})
			return status.GetDormant()
		}
		v.write()
		wait.For(t, "the user ranges to sleep", func() bool { return dormant() == 2 })
		v.readThrough(2)
		v.must(v.reader.View(t.Context(), func(r client.Reader) error {
			got, err := r.GetAll([]byte(quietKey), []byte(writtenKey))
			v.must(err)
			v.note("GetAll", got[1].Value)
			return nil
		}))
		if time.Sleep(time.Second); dormant() != 2 || v.missed != nil {
			t.Errorf("%d ranges are dormant after a view, want 2; misses: %v", dormant(), v.missed)
		}
	})
}

func TestAViewThatReachesNoNodeFails(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		v := newViews(t, w, 3, 1)
		v.readThrough(3)
		v.must(v.reader.View(t.Context(), readQuietKey))
		w.Cut(w.Clients, v.site)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		err := v.reader.View(ctx, func(r client.Reader) error {
			_, err := r.Get([]byte(quietKey))
			return err
		})
		if !errors.Is(err, client.ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a view that reaches no node returned %v", err)
		}
		w.Heal(w.Clients, v.site)
		v.check()
		if v.missed != nil {
			t.Error(v.missed)
		}
	})
}
