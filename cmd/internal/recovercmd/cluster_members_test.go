package recovercmd

import (
	"fmt"
	"strings"
	"testing"

	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestRangeOneLearnsOfEveryNode(t *testing.T) {
	t.Parallel()
	all, err := memberRecords(&planner.Survey{Gone: []uint64{2, 7}, Nodes: []*adminpb.SurveyReply{{
		NodeId: 4, Known: []*metapb.NodeDescriptor{{NodeId: 4, StoreId: 40}, {NodeId: 2, StoreId: 20}},
	}}})
	got := map[string]string{}
	for _, row := range all {
		got[string(row.Key)] = string(row.Value)
	}
	for _, key := range [][]byte{
		meta.NodeKey(2), meta.NodeKey(4), meta.NodeKey(7), meta.StoreKey(20), meta.StoreKey(40),
	} {
		if got[string(key)] == "" {
			t.Errorf("no record %q: %v", key, err)
		}
	}
	if next := got[meta.NodesKey]; next != string(meta.EncodeNumber(108)) {
		t.Errorf("the next node ID is %q", next)
	}
}

func TestAnUnregisteredNodeFailsTheRecovery(t *testing.T) {
	t.Parallel()
	problems := []string{"n2 silent for 1m", "n4 is sending reports but is not registered"}
	if err := unregisteredError(problems); err == nil || !strings.Contains(err.Error(), "stop n4") {
		t.Errorf("got %v", err)
	}
	if err := unregisteredError(problems[:1]); err != nil {
		t.Error(err)
	}
}

func TestThePlanWarnsOfDiskErrorsAndAbandonedPlans(t *testing.T) {
	t.Parallel()
	s := &planner.Survey{Gone: []uint64{2, 3}, Nodes: []*adminpb.SurveyReply{{
		NodeId: 1, Faults: []string{"bad block"},
		Plan: &adminpb.RecoveryPlan{Id: "old", Started: 1, GoneNodes: []uint64{2}},
	}}}
	r := newReport(&planner.ClusterPlan{Plan: &adminpb.RecoveryPlan{
		Spans: []*adminpb.LostSpan{{Start: []byte("\x20"), End: []byte("\x21"), NodeId: 1}},
	}}, s)
	for _, want := range []string{"n1 HAS A DISK ERROR (bad block)", "Plan old was interrupted"} {
		if !strings.Contains(strings.Join(r.Warnings, "\n"), want) {
			t.Errorf("no %q in %q", want, r.Warnings)
		}
	}
}

func TestTheSuggestedRestoreNamesItsClusterAndBackup(t *testing.T) {
	t.Parallel()
	r := &report{
		Backup:       &backupReport{Checkpoint: bound{Version: 7}},
		restoreFlags: []string{"--endpoints", "db1:7001", "--backup", "/my backups"},
	}
	var out strings.Builder
	r.printOutcome(func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) })
	const want = "flotilla restore --replace --at 7 --endpoints db1:7001 --backup '/my backups'\n"
	if !strings.Contains(out.String(), want) {
		t.Errorf("no %q in:\n%s", want, &out)
	}
}
