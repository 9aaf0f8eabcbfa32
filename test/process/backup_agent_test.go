package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	backuphistory "github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/test/s3test"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// baseVerified is what an agent logs when a base backup is done.
const baseVerified = "the base backup is verified"

// backedUp is a cluster whose commands use one backup.
type backedUp struct {
	*cluster
	env []string
}

// withBackup creates a backup. Without FLOTILLA_BACKUP_KEY in env, it is not encrypted.
func withBackup(c *cluster, env ...string) *backedUp {
	c.T.Helper()
	c.Wrapper = append([]string{"env"}, env...)
	b, line := &backedUp{c, env}, "backup init --no-encryption"
	if strings.Contains(strings.Join(env, " "), "FLOTILLA_BACKUP_KEY") {
		line = "backup init"
	}
	b.succeed(line)
	return b
}

// withS3Backup creates an encrypted backup on a new S3 server.
func withS3Backup(c *cluster) (*backedUp, *s3test.Server) {
	c.T.Helper()
	s3 := s3test.Start(c.T)
	return withBackup(c, append(s3.Env(), "FLOTILLA_BACKUP="+s3.URL("prod"),
		"FLOTILLA_BACKUP_KEY="+filepath.Join(c.T.TempDir(), "key"))...), s3
}

func (b *backedUp) succeed(line string) result {
	b.T.Helper()
	r := b.Flotilla(strings.Fields(line)...)
	if r.Code != 0 {
		b.T.Fatalf("%s: exit %d\n%s%s", line, r.Code, r.Stdout, r.Stderr)
	}
	return r
}

func (b *backedUp) startAgent(flags ...string) *process {
	a := &testcluster.Node{
		T: b.T, Executable: b.Binary("flotilla"), Env: b.env, LogPath: filepath.Join(b.T.TempDir(), "log"),
		Flags: append([]string{"backup", "run", "--endpoints", strings.Join(b.Endpoints(), ",")}, flags...),
	}
	a.Start()
	b.T.Cleanup(func() {
		if a.Kill(); b.T.Failed() {
			a.ShowLog()
		}
	})
	return a
}

// awaitHold waits until the cluster's first backup is restorable, and all nodes hold history for it.
// A keyspace that is compacted or removed before then would leave a gap in the backup.
func (c *cluster) awaitHold(agent *process) {
	agent.AwaitLog(baseVerified, wait.Timeout)
	for _, n := range c.Nodes {
		n.AwaitLog(`msg="history for backups" held=true`, wait.Timeout)
	}
}

func (b *backedUp) stopAgent(a *process) {
	b.T.Helper()
	if err := a.Stop(); err != nil {
		b.T.Fatalf("stop the agent: %v", err)
	}
}

// recordLines returns an export without its header and its checksum.
func recordLines(export string) string {
	_, rest, _ := strings.Cut(export, "\n")
	return rest[:strings.LastIndexByte(strings.TrimSuffix(rest, "\n"), '\n')+1]
}

// moment is what a scan of all keys returned, as tsv.
type moment struct {
	at   client.Version
	text string
}

func readMoment(t testing.TB, cl *client.Client) (m moment, err error) {
	var text strings.Builder
	for row, err := range cl.Scan(t.Context(), nil, nil, client.ReportSnapshot(&m.at)) {
		if err != nil {
			return m, err
		}
		fmt.Fprintf(&text, "%s\t%s\n", row.Key, row.Value)
	}
	m.text = text.String()
	return m, nil
}

// write puts a key, and returns the resulting moment.
func (b *backedUp) write(cl *client.Client, key, value string) moment {
	b.T.Helper()
	_, err := cl.Put(b.T.Context(), []byte(key), []byte(value))
	m, readErr := readMoment(b.T, cl)
	if err = errors.Join(err, readErr); err != nil {
		b.T.Fatal(err)
	}
	return m
}

// restore returns an error if the command fails. It ends the test if the keys are wrong.
func (b *backedUp) restore(m moment) error {
	r := b.Flotilla("restore", "--at", fmt.Sprint(uint64(m.at)), "--out", "-", "--format", "tsv")
	if r.Code != 0 {
		return fmt.Errorf("restore to %d: exit %d: %s", m.at, r.Code, r.Stderr)
	}
	if recordLines(r.Stdout) != m.text {
		b.T.Fatalf("the restore to %d has\n%s\nbut a read returned\n%s", m.at, r.Stdout, m.text)
	}
	return nil
}

func (b *backedUp) mustRestore(moments ...moment) {
	b.T.Helper()
	for _, m := range moments {
		if err := b.restore(m); err != nil {
			b.T.Fatal(err)
		}
	}
}

func expectOneTimeline(t *testing.T, agents ...*process) {
	t.Helper()
	for _, a := range agents {
		if log := textOf(t, a.LogPath); strings.Contains(log, "new timeline") {
			t.Fatalf("an agent started a new timeline:\n%s", log)
		}
	}
}

// The two outages last many GC windows, so only the record keeps the history.
func TestABackupOutlastsItsTargetAndItsAgent(t *testing.T) {
	long(t)
	b, s3 := withS3Backup(startCluster(t, 1, "--gc-window", "2s"))
	cl, first := b.Open(), b.startAgent()
	first.AwaitLog(baseVerified, wait.Timeout)
	standby := b.startAgent()
	standby.AwaitLog("standing by", wait.Timeout)
	if r := b.Flotilla("backup", "run", "--once"); r.Code != 4 {
		t.Errorf("a single run beside an agent: exit %d: %s", r.Code, r.Stderr)
	}

	s3.Kill()
	moments := []moment{b.write(cl, "k", "target down")}
	first.AwaitLog("cannot upload the log", wait.Timeout)
	b.poll("the record to name the failure", func() error {
		list, err := record.New(cl).Backups(t.Context())
		if err == nil && !strings.Contains(list[0].Error, "cannot upload the log") {
			err = fmt.Errorf("the record is %+v", list[0])
		}
		return err
	})
	first.Signal(syscall.SIGSTOP) // it has not exited, so the standby must wait for its silence
	s3.Restart()
	for !strings.Contains(textOf(t, standby.LogPath), "continuing the backup") {
		if moments = append(moments, b.write(cl, "k", fmt.Sprint(len(moments)))); len(moments) > 60 {
			t.Fatal("the standby did not take over")
		}
		time.Sleep(time.Second)
	}
	first.Signal(syscall.SIGCONT)
	first.AwaitLog("standing by", wait.Timeout)

	moments = append(moments, b.write(cl, "k", "before the handover"))
	b.stopAgent(standby)
	b.mustRestore(moments...)
	b.poll("the first agent to take over", func() error {
		if strings.Count(textOf(t, first.LogPath), "continuing the backup") == 0 {
			return errors.New("it is still standing by")
		}
		return nil
	})
	b.succeed("backup stop")
	last := first.AwaitExit(wait.Timeout)
	if !strings.Contains(last, "OK  the backup is restorable") {
		t.Errorf("after backup stop, the agent logged:\n%s", last)
	}
	b.Flotilla("backup", "stop").ExpectLine(t, 3, "no running or paused backup")
	expectOneTimeline(t, first, standby)
	b.succeed("backup verify")
}

func TestDiscardedHistoryStartsANewTimeline(t *testing.T) {
	long(t)
	b := withBackup(startCluster(t, 1, "--gc-window", "1s"), "FLOTILLA_BACKUP="+t.TempDir())
	cl := b.Open()
	b.succeed("backup run --once --every 1h")
	held := b.write(cl, "k", "held")
	b.write(cl, "k", "overwritten")
	b.succeed("backup run --once --every 24h") // stops holding history

	gone := b.write(cl, "k", "gone")
	b.poll("garbage collection", func() error {
		b.write(cl, "k", "later")
		_, err := cl.Get(t.Context(), []byte("k"), client.AtVersion(gone.at))
		if !errors.Is(err, client.ErrTooOld) {
			return fmt.Errorf("the old version is readable: %v", err)
		}
		return nil
	})
	a := b.startAgent()
	a.AwaitLog("starting a new timeline", wait.Timeout)
	a.AwaitLog(baseVerified, wait.Timeout)
	after := b.write(cl, "k", "after")
	b.stopAgent(a)
	b.mustRestore(held, after)
	if err := b.restore(gone); err == nil || !strings.Contains(err.Error(), "does not cover") {
		t.Errorf("a moment in the gap: %v", err)
	}
	b.succeed("backup verify")
}

// Every kind of row is written after the base backup, so it reaches the target through the watch.
func TestTheLogHoldsEveryKindOfRow(t *testing.T) {
	long(t)
	certs, dir := filepath.Join(t.TempDir(), "certs"), t.TempDir()
	c := newCluster(t, 1, "--certs", certs)
	for _, line := range []string{"create-ca", "node 127.0.0.1", "client root", "client ann"} {
		args := append([]string{"cert", "--certs", certs}, strings.Fields(line)...)
		if r := c.Run("", "flotilla", args...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	env := []string{"FLOTILLA_CERTS=" + certs, "FLOTILLA_USER=root", "FLOTILLA_BACKUP=" + dir}
	c.Wrapper = append([]string{"env"}, env...)
	c.StartAll()
	b := withBackup(c, env...)
	b.Flotilla("backup", "run", "--once", "--user", "ann").ExpectLine(t, 7, "administrator")
	a := b.startAgent("--user", "ann")
	a.AwaitLog("not a cluster administrator", wait.Timeout)
	b.succeed("access grant ann admin --all")
	c.awaitHold(a)
	for _, line := range []string{
		"access grant bob read --all", "etcd create one --replicas 1", "etcd create two", "etcd rm two",
		"put a 1", "put b 2", "del a", "ranges split --at b",
	} {
		b.succeed(line)
	}
	cl, err := client.Open(t.Context(), c.Endpoints(), client.WithCertificate(certs, "root"))
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close() //nolint:errcheck // the test is over
	if _, err := cl.NewSession(t.Context(), time.Hour); err != nil {
		t.Fatal(err)
	}
	all := format.AllKeys()
	export := bulk.Export(t.Context(), friend.Of(cl), bulk.ExportOptions{Start: all.Start, End: all.End})
	want, err := rows.Collect(export)
	if err != nil {
		t.Fatal(err)
	}
	want = slices.DeleteFunc(want, func(r rows.Row) bool { return !agent.Stored(r.Key) })
	b.stopAgent(a)

	var prefixes []byte
	for _, r := range want {
		prefixes = append(prefixes, r.Key[0])
	}
	if string(prefixes[:3]) != "\x10\x10\x18" || string(slices.Compact(prefixes)) != "\x10\x18\x19\x20" {
		t.Fatalf("the cluster lacks a kind of row: %+v", want)
	}
	if got := stateOfBackup(t, dir, export); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("the backup has\n%+v\nbut the cluster had\n%+v", got, want)
	}
}

// stateOfBackup returns the rows of an unencrypted backup at the timestamp of an export.
func stateOfBackup(t *testing.T, dir string, export *bulk.Exporter) []rows.Row {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	store, err := target.OpenDir(dir)
	check(err)
	backup, err := format.Open(t.Context(), store, nil)
	check(err)
	snapshot, err := backuphistory.Find(t.Context(), backup, export.Timestamp())
	check(err)
	state, err := snapshot.Open(t.Context(), backuphistory.Options{})
	check(err)
	list, err := rows.Collect(state.Rows(t.Context(), format.AllKeys()))
	check(errors.Join(err, state.Close()))
	return list
}

// hasExited reports whether a process that was started has ended by itself.
func hasExited(p *process) bool {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.Cmd.Process.Pid))
	return strings.Contains(string(stat), ") Z ")
}
