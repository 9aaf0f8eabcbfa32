package agent

import (
	"context"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

func TestABackupDoubtsOnlyThePeriodsOfSkews(t *testing.T) {
	notes := clockNotes{backup: newFakeCluster(t).backup}
	type report = adminpb.ShowClockReply
	for i, step := range []struct {
		report *report
		want   string // for the times 0, 10, 20 and so on; x is in doubt
	}{
		{&report{SkewMillis: -2000}, "xxxxxx"}, // release 0.4.0
		{&report{SkewMillis: -2000, SinceMillis: 10}, ".xxxxx"},
		{&report{CorrectedMillis: 20, DoubtMillis: []int64{10, 20}}, ".x...."},
		{&report{DoubtMillis: []int64{30, 40}}, ".x.x.."},
		{&report{CorrectedMillis: 50}, "xxxxx."}, // release 0.4.0
		{&report{CorrectedMillis: 50, DoubtMillis: []int64{45, 50}}, ".x.x.."},
	} {
		notes.show = func(context.Context) (*report, error) { return step.report, nil }
		for range 2 {
			if err := notes.update(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		clock, err := notes.backup.Clock(t.Context())
		if err != nil || clock.Sequence != uint64(i+1) {
			t.Fatalf("step %d: %+v, %v", i, clock, err)
		}
		for at, want := range step.want {
			if err := clock.Check(hlc.New(int64(10*at), 0)); (err != nil) != (want == 'x') {
				t.Errorf("step %d, time %d: got %v, want %s", i, 10*at, err, step.want)
			}
		}
	}
}
