package placement

import (
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestAnInterruptedSwitchIsAProblem(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		demoted    bool
		seen, void uint64
		problem    bool
	}{
		{false, 0, 0, false}, {true, 0, 0, true}, {true, 5, 0, false},
		{true, 5, 7, true}, {true, 9, 7, false},
	} {
		got := modeProblems(&adminpb.ModeStatus{Record: &metapb.ModeRecord{
			Wanted: &metapb.RangeMode{Mode: metapb.Mode_MODE_OFFLINE}, Version: 1,
			Demoted: c.demoted, SeenPromotion: c.seen, VoidPromotion: c.void,
		}})
		if (len(got) > 0) != c.problem || c.problem && !strings.Contains(got[0].Text, "both sites") {
			t.Errorf("%+v: the problems are %v", c, got)
		}
	}
}

func TestAWaitingBackupIsNoProblemInADrill(t *testing.T) {
	t.Parallel()
	l := newRecordsLab(t)
	l.must(l.put("b", 0, 1))
	l.now += time.Hour
	l.report()
	for _, drill := range []bool{true, false} {
		l.records.all.Mode = &metapb.ModeRecord{Promoted: &metapb.StandbyRecord{Drill: drill}}
		reply := &adminpb.StatusReply{}
		if l.addBackupStatus(reply); (len(reply.Problems) == 0) != drill {
			t.Errorf("drill %t: the problems are %q", drill, reply.Problems)
		}
	}
}
