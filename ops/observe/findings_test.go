package observe

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// records is what three healthy nodes report. The methods change n2.
type records struct {
	m      membership
	rates  []*activitypb.RatesReply
	states []*activitypb.MembersReply
}

func syncsOf(micros uint32) *activitypb.Latency {
	return &activitypb.Latency{
		FirstBoundMicros: micros, Counts: []uint64{0, 10}, SumMicros: 11 * uint64(micros),
	}
}

func newRecords() *records {
	r := &records{}
	for id := uint64(1); id <= 3; id++ {
		r.m.nodes = append(r.m.nodes, &metapb.NodeDescriptor{NodeId: id})
		intervals := []*activitypb.Interval{{
			Millis: 10_000, CpuMicros: 400_000, CpuWaitMicros: 300_000, CpuSlices: 1000,
			MemoryBytes: 1 << 30, Fsync: syncsOf(1000),
		}}
		r.rates = append(r.rates, &activitypb.RatesReply{NodeId: id, Cores: 2, Intervals: intervals})
		s := &activitypb.MembersReply{NodeId: id}
		for _, peer := range []uint64{id%3 + 1, (id+1)%3 + 1} {
			s.Links = append(s.Links, &activitypb.Link{Peer: peer})
			s.RoundTrips = append(s.RoundTrips, &activitypb.RoundTrip{Peer: peer, MinMicros: 300})
		}
		r.states = append(r.states, s)
	}
	return r
}

func (r *records) interval() *activitypb.Interval { return r.rates[1].Intervals[0] }

func (r *records) slowDisk() { r.interval().Fsync = syncsOf(200_000) }

func (r *records) slowLinks() {
	for _, s := range r.states {
		for _, trip := range s.RoundTrips {
			if s.NodeId == 2 || trip.Peer == 2 {
				trip.MinMicros = 60_000
			}
		}
	}
}

func (r *records) alarm(name string) {
	r.states[1].Alarms = append(r.states[1].Alarms, &activitypb.NodeAlarm{Name: name, Text: "has " + name})
}

func TestEachCauseOfSlownessIsNamedAlone(t *testing.T) {
	for name, c := range map[string]struct {
		incident func(*records)
		want     finding.Kind
		text     string
	}{
		"healthy":   {func(*records) {}, "", ""},
		"slow disk": {(*records).slowDisk, finding.SlowDisk, "it has not acted yet"},
		"slow disk, alarmed": {func(r *records) {
			r.slowDisk()
			r.alarm("slow_disk")
		}, finding.SlowDisk, "is transferring"},
		"disk below the nodes' threshold": {func(r *records) { r.interval().Fsync = syncsOf(15_000) }, "", ""},
		"slow link":                       {(*records).slowLinks, finding.SlowLink, "n2 has a slow link to n1 and n3"},
		"another region": {func(r *records) {
			r.slowLinks()
			r.m.nodes[1].Locality = []string{"region=us"}
		}, "", ""},
		"saturated": {func(r *records) {
			r.interval().CpuMicros = 19_000_000
		}, finding.Saturated, "1.9 of 2"},
		"starved": {func(r *records) {
			r.slowDisk()
			r.slowLinks()
			r.alarm("long_round_trip")
			r.alarm("cpu_starved")
		}, finding.Starved, "n2 "},
		"throttled": {func(r *records) {
			r.slowDisk()
			r.slowLinks()
			r.alarm("cpu_throttled")
		}, finding.Throttled, "n2 "},
		"starved, before the alarm": {func(r *records) {
			r.slowDisk()
			r.slowLinks()
			r.interval().CpuWaitMicros = 9_000_000
		}, "", ""},
	} {
		r := newRecords()
		c.incident(r)
		found := diagnose(newTop(r.m, r.rates, r.states), evidence{states: r.states})
		if len(found) != min(1, len(c.want)) || c.want != "" && (found[0].Kind != c.want ||
			!strings.Contains(found[0].Text, c.text) ||
			!strings.HasPrefix(found[0].Advice, c.want.Remedy())) {
			t.Errorf("%s: want %q with %q, got %+v", name, c.want, c.text, found)
		}
	}
}

func TestAnOlderNodeHasNoMeasurementsInsteadOfZeros(t *testing.T) {
	r := newRecords()
	r.interval().MemoryBytes = 0
	if nodes := newTop(r.m, r.rates, r.states).Nodes; nodes[0].Host == nil || nodes[1].Host != nil {
		t.Errorf("%+v", nodes)
	}
}

func TestLinksAreJudgedOnlyOnceBothEndsHaveSettled(t *testing.T) {
	for name, fault := range map[string]func(*records){ // between n1 and n2
		"one way":   func(r *records) { r.states[0].Links[0].Silent = true },
		"relayed":   func(r *records) { r.states[1].Links[1].Relay = 3 },
		"no stream": func(r *records) { r.states[0].Links[0].NoStream = true },
		"both ways": func(r *records) {
			r.states[0].Links[0].Silent, r.states[1].Links[1].Silent = true, true
		},
		"slow": func(r *records) {
			r.states[0].RoundTrips[0].MinMicros, r.states[1].RoundTrips[1].MinMicros = 60_000, 60_000
		},
	} {
		for resuming, want := range []int{0, 0, 1} {
			r := newRecords()
			fault(r)
			r.states[resuming].Resuming = true
			top := newTop(r.m, r.rates, r.states)
			found := diagnose(top, evidence{states: r.states})
			if len(found) != want || !slices.Equal(top.Observed().Resuming, []uint64{uint64(resuming + 1)}) {
				t.Errorf("%s, while n%d resumes: got %+v, want %d findings", name, resuming+1, found, want)
			}
		}
	}
}

func TestASecondFaultIsNotHidden(t *testing.T) {
	cut := func(r *records, deaf int, peers ...uint64) {
		for _, l := range r.states[deaf-1].Links {
			if slices.Contains(peers, l.Peer) {
				l.Silent = true
			}
		}
	}
	starve := func(r *records, node int) {
		s := r.states[node-1]
		s.Alarms = append(s.Alarms, &activitypb.NodeAlarm{Name: "cpu_starved", Late: true})
	}
	for name, c := range map[string]struct {
		incident func(*records)
		want     string
	}{
		"two slow disks of three": {func(r *records) {
			r.rates[0].Intervals[0].Fsync, r.interval().Fsync = syncsOf(60_000), syncsOf(60_000)
		}, "slow_disk[1] slow_disk[2]"},
		"a slow link between other nodes": {func(r *records) {
			r.slowLinks()
			starve(r, 3)
			r.rates[2].Intervals[0].CpuWaitMicros = 9_000_000
		}, "cpu_starved[3] slow_link[1 2]"},
		"an alarm for a link to another node": {func(r *records) {
			starve(r, 3)
			r.states[0].Alarms = []*activitypb.NodeAlarm{{Name: "long_round_trip", Others: []uint64{2}}}
			r.states[1].Alarms = []*activitypb.NodeAlarm{{Name: "long_round_trip", Others: []uint64{3}}}
		}, "cpu_starved[3] slow_link[1]"},
		"a cut between other nodes": {func(r *records) {
			cut(r, 3, 1, 2)
			starve(r, 1)
		}, "link[2 3] unresponsive[1] cpu_starved[1]"},
		"a starved node's stalled sync is no second fault": {func(r *records) {
			starve(r, 2)
			r.states[1].DiskStalled = true
		}, "unresponsive[2] cpu_starved[2]"},
	} {
		r := newRecords()
		c.incident(r)
		var got []string
		for _, f := range diagnose(newTop(r.m, r.rates, r.states), evidence{states: r.states}) {
			got = append(got, fmt.Sprint(f.Kind, f.Nodes))
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %v, want %s", name, got, c.want)
		}
	}
}
