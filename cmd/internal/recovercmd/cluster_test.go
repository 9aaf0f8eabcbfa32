package recovercmd

import (
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

func TestBadInputToRecoverIsRefusedBeforeItConnects(t *testing.T) {
	t.Parallel()
	empty := t.TempDir()
	for line, want := range map[string]string{
		"":                                 "--gone is required",
		"--gone n2,two":                    "not a node ID",
		"--gone N2,2":                      "n2 is listed twice",
		"--abandon=":                       "takes the ID",
		"--abandon a --apply a":            "in place of --apply",
		"--gone n2 --apply=":               "--apply is empty",
		"--gone n2 --save " + empty + "/x": "is not a directory",
		"--gone n2 --backup-key= --backup " + empty: `pass --backup ""`,
	} {
		var out strings.Builder
		a, root := &cli.App{Stdout: &out, Stderr: &out}, &cobra.Command{Use: "flotilla"}
		a.Bind(root)
		root.AddCommand(ClusterCommand(a))
		code := a.Execute(t.Context(), root, strings.Fields("--endpoints 127.0.0.1:1 recover "+line))
		if code == cli.ExitOK || !strings.Contains(out.String(), want) {
			t.Errorf("recover %s: exit code %d, and no %q in: %s", line, code, want, &out)
		}
	}
}

// The write-back deletes keys, so it must use only a complete backup of this cluster, from before
// the recovery.
func TestOnlyABackupFromBeforeTheRecoveryIsUsed(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	b, err := format.Init(ctx, target.NewMemory(), format.Config{Cluster: 7})
	if err != nil {
		t.Fatal(err)
	}
	add := func(timeline format.Timeline, base, logEnd hlc.Timestamp) {
		if logEnd != 0 {
			_, err = b.WriteLog(ctx, timeline, base, logEnd, &listed{})
		}
		_, baseErr := b.WriteBase(ctx, timeline, []format.Part{{Span: format.AllKeys(), Timestamp: base}})
		if err := errors.Join(err, baseErr); err != nil {
			t.Fatal(err)
		}
	}
	find := func(cluster uint64, unfinished *adminpb.RecoveryPlan) (hlc.Timestamp, error) {
		s := &planner.Survey{Nodes: []*adminpb.SurveyReply{{ClusterId: cluster, Plan: unfinished}}}
		snapshot, err := (&clusterRecovery{backup: b}).findSnapshot(ctx, s)
		if err != nil {
			return 0, err
		}
		return snapshot.At, nil
	}
	add(1, 10, 20)
	add(2, 40, 50)
	for unfinished, want := range map[*adminpb.RecoveryPlan]hlc.Timestamp{
		nil:           50,
		{Started: 30}: 20,
		{Started: 30, Backup: &adminpb.RecoveryBackup{Timeline: 1, Checkpoint: 15}}: 15,
	} {
		if got, err := find(7, unfinished); got != want {
			t.Errorf("after plan %v, the backup ends at %d, want %d: %v", unfinished, got, want, err)
		}
	}
	if _, err := find(7, &adminpb.RecoveryPlan{Started: 5}); err == nil {
		t.Error("a backup that began after the recovery was accepted")
	}
	if _, err := find(8, nil); err == nil {
		t.Error("another cluster's backup was accepted")
	}
	add(3, 60, 0)
	if _, err := find(7, nil); err == nil || !strings.Contains(err.Error(), "debug export") {
		t.Errorf("a backup without a log: %v", err)
	}
}

// listed is an iterator over the given rows.
type listed []rows.Row

func (l *listed) Next() (rows.Row, error) {
	if len(*l) == 0 {
		return rows.Row{}, io.EOF
	}
	row := (*l)[0]
	*l = (*l)[1:]
	return row, nil
}

func (*listed) Close() error { return nil }

func TestKeysOfSessionsAreNotWrittenBack(t *testing.T) {
	t.Parallel()
	row := func(key string, at hlc.Timestamp) rows.Row { return rows.Row{Key: []byte(key), Timestamp: at} }
	w := &writeBack{plan: &adminpb.RecoveryPlan{
		Spans: []*adminpb.LostSpan{{Start: []byte("b"), End: []byte("y"), Closed: 10}},
	}}
	all := &cursor{rows: &listed{
		row("a", 1), row("detached", 12), row("lost", 11), row("plain", 11), row("survived", 10), row("z", 1),
	}}
	source := &withoutSessions{w: w, rows: all.span([]byte("b"), []byte("y")), attachments: &cursor{
		rows: &listed{row("detached", 11), row("lost", 11), row("lost", 3), row("survived", 10)},
	}}
	var got []string
	for r, err := source.Next(); err == nil; r, err = source.Next() {
		switch {
		case source.keep:
			got = append(got, "keep "+string(r.Key))
		case r.Deleted:
			got = append(got, "delete "+string(r.Key))
		default:
			got = append(got, "write "+string(r.Key))
		}
	}
	if want := []string{"write detached", "delete lost", "write plain", "keep survived"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	if next, _ := all.peek(); string(next.Key) != "z" {
		t.Errorf("the next span would begin at %q", next.Key)
	}
}
