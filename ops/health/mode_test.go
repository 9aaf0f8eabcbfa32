package health

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestWarningsAfterAPromotion(t *testing.T) {
	t.Parallel()
	drill, standby := &metapb.StandbyRecord{Drill: true}, &metapb.StandbyRecord{}
	for name, c := range map[string]struct {
		record  *metapb.ModeRecord
		backups int
		want    finding.Kind
	}{
		"never a standby": {},
		"drill":           {record: &metapb.ModeRecord{Promoted: drill}, want: finding.Drill},
		"ended drill":     {record: &metapb.ModeRecord{Promoted: drill, Standby: standby}},
		"promoted":        {record: &metapb.ModeRecord{Promoted: standby}, want: finding.NoBackup},
		"backed up":       {record: &metapb.ModeRecord{Promoted: standby}, backups: 1},
	} {
		var s Report
		s.addMode(&adminpb.StatusReply{
			Mode: &adminpb.ModeStatus{Record: c.record}, Backups: make([]*adminpb.BackupStatus, c.backups),
		})
		var got finding.Kind
		for _, f := range s.warnings {
			got += f.Kind
		}
		if got != c.want || len(s.Problems) > 0 {
			t.Errorf("%s: warnings %q, problems %q", name, s.Warnings, s.Problems)
		}
	}
}
