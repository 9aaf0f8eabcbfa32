package history

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/rpc"
)

// rig is the Recorder of n1, with a clock and a caller that the test controls.
type rig struct {
	*Recorder
	now   time.Time
	perms *access.Set
}

func newRig() *rig {
	r := &rig{now: time.Unix(1_800_000_000, 0)}
	r.Recorder = New(Config{
		Self: 1, Incarnation: 7, Now: func() time.Time { return r.now },
		Permissions: func(context.Context) *access.Set { return r.perms },
		Describe:    func() *activitypb.MembersReply { return &activitypb.MembersReply{} },
		Failed:      func(ids.NodeID) bool { return true },
	})
	return r
}

func (r *rig) pass(d time.Duration) { r.now = r.now.Add(d) }

func (r *rig) list(req *activitypb.EventsRequest) *activitypb.EventsReply {
	reply, _ := r.Events(context.Background(), req)
	return reply
}

func (r *rig) texts() (all []string) {
	for _, e := range r.list(nil).GetEvents() {
		all = append(all, e.GetText())
	}
	return all
}

func (r *rig) columns(window time.Duration) []*activitypb.LoadColumn {
	reply, _ := r.Load(context.Background(), &activitypb.LoadRequest{WindowSeconds: uint32(window.Seconds())})
	return reply.GetColumns()
}

func key(text string) []byte { return internalKey([]byte(text)) }

func span(id int, start, end string) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{RangeId: uint64(id), Start: key(start), End: key(end)}
}

func keyspaceRange(id int, name, next string) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{RangeId: uint64(id), Start: kv.KeyspaceHead(name),
		End: kv.KeyspaceHead(next)}
}

func TestAStormIsSummarizedAndPushesNothingOut(t *testing.T) {
	r := newRig()
	r.Started("v1")
	for i := range 10_000 {
		r.RangeChanged(ranges.Change{Kind: ranges.ChangeLeader, Range: span(i+1, "", ""), Previous: 2})
	}
	r.RangeChanged(ranges.Change{Kind: ranges.ChangeLeader, Range: span(5, "", ""), Term: 9, Previous: 3})
	texts := r.texts()
	for _, want := range []string{
		"n1 started, running version v1",
		"n1 became the leader of 9990 more ranges, replacing n2, which had stopped responding",
		"n1 became the leader of r5 in term 9, replacing n3, which had stopped responding",
	} {
		if len(texts) != rangeBurst+3 || !slices.Contains(texts, want) {
			t.Fatalf("want %q among %d events: %q", want, rangeBurst+3, texts)
		}
	}
}

func TestAFollowerGetsEachEventOnce(t *testing.T) {
	r := newRig()
	req, seen := &activitypb.EventsRequest{FinalOnly: true}, uint64(0)
	for i := range 300 {
		if i < 200 {
			r.RangeChanged(ranges.Change{Kind: ranges.ChangeMerge, Range: span(i+1, "", "")})
		}
		r.pass(100 * time.Millisecond)
		reply := r.list(req)
		for _, e := range reply.GetEvents() {
			seen += max(1, e.GetCount())
		}
		req.Incarnation, req.AfterSequence = reply.GetIncarnation(), reply.GetLastSequence()
	}
	if seen != 200 {
		t.Errorf("saw %d of 200 merges", seen)
	}
	if req.Incarnation--; len(r.list(req).GetEvents()) == 0 {
		t.Error("a position from before a restart hides the new events")
	}
}

func TestThePagesOfADeletionAreOneEvent(t *testing.T) {
	r, ann := newRig(), Caller{User: "ann"}
	r.Deleted(ann, key("a"), key("m"), 1000)
	r.Deleted(Caller{User: "bob"}, key("b"), key("m"), 1)
	r.Deleted(ann, key("c"), key("m"), 1000)
	r.Deleted(ann, key("m"), []byte{kv.EndPrefix}, 5)
	r.Deleted(ann, kv.SessionKey(1), kv.SessionEnd(1), 5)
	events := r.list(nil).GetEvents()
	i := slices.IndexFunc(events, func(e *activitypb.Event) bool { return e.User == "ann" })
	if len(events) != 2 || events[i].Keys != 2005 || string(events[i].Start) != "a" || len(events[i].End) > 0 {
		t.Error(events)
	}
}

func TestThePagesOfADeletionMayArriveInAnyOrder(t *testing.T) {
	r, ann := newRig(), Caller{User: "ann"}
	for _, span := range []string{"cd", "ef", "bc", "de", "ab"} {
		r.Deleted(ann, key(span[:1]), key(span[1:]), 1)
	}
	events := r.list(nil).GetEvents()
	if e := events[0]; len(events) != 1 || e.Keys != 5 || string(e.Start)+string(e.End) != "af" {
		t.Error(events)
	}
}

func TestAUserSeesOnlyWhatTheyMayRead(t *testing.T) {
	r, root := newRig(), Caller{User: "secret-user", Address: "secret-host:1"}
	long := "secret/" + strings.Repeat("x", 2*maxKey)
	for _, k := range []string{"open/k", "secret/k", "secret-write-only/k", long} {
		r.RangeChanged(ranges.Change{Kind: ranges.ChangeSplit, Range: span(2, "", k), Other: span(3, k, "z")})
		r.Deleted(root, key(k), key(k+"0"), 1)
		r.Command(root, &adminpb.SplitRangeRequest{Key: key(k)}, nil)
		r.AddLoad(span(3, k, k+"0"), ranges.Served{Reads: 1})
		r.FullPrefixesChanged(nil, []*metapb.QuotaState{{Prefix: []byte(k + "/full")}})
	}
	r.Deleted(root, key("open/a"), key("secret/z"), 1)
	r.AddLoad(span(4, "open/z", "secret/a"), ranges.Served{Reads: 1})
	for _, name := range []string{"mine", "secret"} {
		d := keyspaceRange(9, name, "secret2")
		r.RangeChanged(ranges.Change{Kind: ranges.ChangeSplit, Range: span(1, "", ""), Other: d})
		r.RangeChanged(ranges.Change{Kind: ranges.ChangeLeader, Range: d})
		r.DeletedInKeyspace(root, name, []byte(name+"/"), []byte(name+"0"), 3)
		r.Compacted(root, name, 5)
		r.AddLoad(d, ranges.Served{Reads: 1})
	}
	visible := func() string {
		events, _ := proto.Marshal(r.list(nil))
		load, _ := proto.Marshal(&activitypb.LoadReply{Columns: r.columns(time.Hour)})
		return string(events) + string(load)
	}
	if !strings.Contains(visible(), "secret/k") {
		t.Fatal("an administrator does not see everything")
	}
	var guard access.Guard
	guard.Install(&metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{{
		Name: "ann",
		Grants: []*metapb.AccessGrant{
			{Prefix: []byte("open/"), Rights: uint32(access.Read)},
			{Prefix: []byte("secret-write-only/"), Rights: uint32(access.Write)},
		},
		Keyspaces: []*metapb.KeyspaceGrant{
			{Keyspace: "mine", Rights: uint32(access.Read)}, {Keyspace: "secret", Rights: uint32(access.Write)},
		},
	}}})
	r.perms = guard.Of("ann")
	if got := visible(); strings.Contains(got, "secret") || !strings.Contains(got, "open/k") ||
		!strings.Contains(got, "mine/") || !strings.Contains(got, "open/k/full") {
		t.Errorf("ann sees %q", got)
	}
	if cells := r.columns(time.Hour)[0].GetCells(); len(cells) != 2 {
		t.Errorf("want the load of ann's range and keyspace, got %v", cells)
	}
	if events := r.list(&activitypb.EventsRequest{OfKeyspace: "secret"}).GetEvents(); len(events) > 0 {
		t.Errorf("a filter reveals a keyspace: %v", events)
	}
}

func TestLinksReportTheirDirection(t *testing.T) {
	r, datagrams := newRig(), uint64(0)
	observe := func(times int, arrive uint64, relay ids.NodeID, stream bool) {
		for range times {
			datagrams += arrive
			r.pass(ObserveEvery)
			r.Observe(Observation{Peers: []Peer{
				{Node: 2, Shares: true, Link: rpc.Link{Datagrams: datagrams, Relay: relay, Stream: stream}},
				{Node: 4, Link: rpc.Link{Stream: true}}, // silent, because it shares no range
			}})
		}
	}
	observe(3, 1, 0, true)
	observe(1, 0, 0, true) // one gap is not a fault
	observe(1, 1, 0, true)
	observe(3, 0, 0, true)
	observe(3, 1, 3, false)
	observe(1, 1, 0, true)
	observe(3, 1, 0, false)
	observe(3, 0, 0, false)
	observe(3, 1, 0, false)
	observe(1, 1, 0, true)
	want := []string{
		"n1 cannot hear n2: nothing has arrived from it for 2s",
		"n1 hears n2 only through n3: packets from n2 to n1 are lost",
		"n1 hears n2 again",
		"n1 hears n2, but cannot connect to it",
		"n1 cannot hear n2: nothing has arrived from it for 2s",
		"n1 hears n2 again, but cannot connect to it",
		"n1 can connect to n2 again",
	}
	if got := r.texts(); !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
}

func TestColdRangesAreMergedAndHotOnesKept(t *testing.T) {
	const count, hot = 20_000, 12_345
	r := newRig()
	for i := range count {
		served := ranges.Served{Reads: 1}
		if i == hot {
			served.Reads = 1000
		}
		r.AddLoad(span(i+1, fmt.Sprintf("%06d", i), fmt.Sprintf("%06d", i+1)), served)
	}
	r.pass(fineStep)
	for _, window := range []time.Duration{time.Minute, time.Hour} {
		cells, total, found := r.columns(window)[0].GetCells(), float32(0), false
		for _, c := range cells {
			total += c.Reads
			found = found || c.RangeId == hot+1 && c.Reads == 1000 && bytes.Equal(c.Start, key("012345"))
		}
		if len(cells) > maxCells || total != count+999 || !found {
			t.Errorf("%v: %d cells, %v reads, hot range kept: %v", window, len(cells), total, found)
		}
	}
	if r.pass(time.Hour + coarseStep); len(r.columns(time.Hour)) > 0 {
		t.Error("load from over an hour ago is reported")
	}
}

func TestRecordsStayWithinTheirMemoryLimit(t *testing.T) {
	// These bounds fill a column's limits on cells and on bytes at the same time.
	pad := strings.Repeat("k", maxBoundBytes/maxCells/2-7)
	var all []*metapb.RangeDescriptor
	for i := range maxPending - 1 {
		all = append(all, span(i+1, fmt.Sprintf("%06d", i)+pad, fmt.Sprintf("%06d", i+1)+pad))
	}
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	before, r, huge := heap(), newRig(), strings.Repeat("x", 4<<10)
	for _, kind := range eventkind.All() {
		for range eventsPerKind + 50 {
			e := Caller{huge, huge}.event(kind, huge)
			if !isAboutRanges(kind) {
				e.Peers, e.Keyspace = make([]uint64, maxPeers), strings.Repeat("k", kv.MaxKeyspaceName)
			}
			if kind == eventkind.Delete || kind == eventkind.Split {
				setKeys(e, []byte(huge), []byte(huge))
			}
			r.events.add(e, summary{})
			r.pass(summaryPeriod)
		}
	}
	for step := range 2*keptSteps + 20 {
		for _, d := range all[:maxCells] {
			r.AddLoad(d, ranges.Served{Reads: 1})
		}
		if r.pass(fineStep); step < keptSteps+10 {
			r.pass(coarseStep - fineStep)
		}
	}
	for _, d := range all {
		r.AddLoad(d, ranges.Served{Reads: 1})
	}
	// Coarse columns share their bounds with the fine ones here, which they need not.
	used := heap() - before + int64(keptSteps*fineStep/coarseStep+2)*maxBoundBytes
	t.Logf("%.1f MiB", float64(used)/(1<<20))
	if used > 12<<20 || len(r.load.fine[0].cells) != maxCells {
		t.Errorf("the records take %d bytes, with %d cells in a column", used, len(r.load.fine[0].cells))
	}
	runtime.KeepAlive(all)
}

func TestKeyspaceNamesAreValidText(t *testing.T) {
	t.Parallel()
	if got := keyspaceName(kv.KeyspaceHead("a\xffb")); got != "a?b" {
		t.Errorf("got %q", got)
	}
}
