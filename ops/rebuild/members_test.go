package rebuild

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestRangeOneLearnsOfEveryNode(t *testing.T) {
	t.Parallel()
	all, err := MemberRecords(&recovery.Survey{Gone: []uint64{2, 7}, Nodes: []*adminpb.SurveyReply{{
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
	reply := &adminpb.StatusReply{}
	finding.Add(reply, finding.Entry{Kind: finding.Down, Node: 2, Text: "n2 silent for 1m"})
	if err := unregisteredError(reply); err != nil {
		t.Error(err)
	}
	finding.Add(reply, finding.Entry{Kind: finding.Unregistered, Node: 4, Text: "any words"})
	if err := unregisteredError(reply); err == nil || !strings.Contains(err.Error(), "stop n4") {
		t.Errorf("got %v", err)
	}
}
