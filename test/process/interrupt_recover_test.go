package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// lostMajority is what remains of three nodes: the stale disk of n1, and a backup with more data.
type lostMajority struct{ disk, backup string }

func loseMajority(t *testing.T) lostMajority {
	c, backup := newCluster(t, 3), filepath.Join(t.TempDir(), "backup")
	etcd := c.withEtcd()
	c.StartAll()
	c.wantCode(0, "kv", "put", "deleted", "stale")
	c.wantCode(0, "kv", "put", "early", "v")
	c.wantCode(0, "backup", "init", "--backup", backup, "--no-encryption")
	c.Nodes[0].Kill()
	c.eventually("kv", "put", "missed", "v")
	c.wantCode(0, "kv", "del", "deleted")
	putInKeyspace(t, etcd[1], "orders")
	c.eventually("backup", "run", "--once", "--backup", backup)
	c.Nodes[1].Kill()
	c.Nodes[2].Kill()
	return lostMajority{c.Nodes[0].Data, backup}
}

// recoverTrial is a copy of a lostMajority, with a running agent.
type recoverTrial struct {
	interruptTrial
	backup string
	want   string // the export of all keys
}

func (l lostMajority) prepare(t *testing.T, nodeFlags ...string) *recoverTrial {
	c := newCluster(t, 1, nodeFlags...)
	r := &recoverTrial{backup: filepath.Join(t.TempDir(), "backup"), want: "early\tv\nmissed\tv\n"}
	err := errors.Join(os.CopyFS(r.backup, os.DirFS(l.backup)), os.CopyFS(c.Nodes[0].Data, os.DirFS(l.disk)))
	if err != nil {
		t.Fatal(err)
	}
	c.KillOnCleanup()
	c.Nodes[0].Start()
	c.awaitOutput("status", "flotilla recover --gone n2,n3")
	c.startAgent(exec.Command(c.Binary("flotilla"), "--endpoints", c.Nodes[0].Listen,
		"backup", "run", "--backup", r.backup))
	id := c.recoveryPlan("recover", "--gone", "n2,n3", "--backup", r.backup).ID
	command := []string{"recover", "--gone", "n2,n3", "--apply", id, "--backup", r.backup}
	r.interruptTrial = interruptTrial{
		cluster: c, args: append(command, "--save", t.TempDir()), check: r.checkData, independent: true,
		unfinished: regexp.QuoteMeta("flotilla "+strings.Join(command, " ")) + "|recovery plan " + id,
		afterKill: func(health result) {
			if err := r.checkData(); err != nil {
				wantWords(t, health.Stderr, "flotilla "+strings.Join(command, " "))
			}
			r.checkBackup(t)
		},
		beforeRepeat: func() {
			c.wantCode(0, "kv", "del", "missed")
			r.want = strings.Replace(r.want, "missed\tv\n", "", 1)
		},
	}
	return r
}

func (r *recoverTrial) checkData() error {
	c := r.cluster
	if got := c.Flotilla("kv", "scan", "--timeout", "3s"); got.Code != 0 || got.Stdout != r.want {
		return fmt.Errorf("the keys are %+v, want %q", got, r.want)
	}
	got := c.Flotilla("etcd", "export", "orders", filepath.Join(c.T.TempDir(), "db"), "--timeout", "3s")
	if got.Code != 0 || !outputMatches(got, `\b1 key`) {
		return fmt.Errorf("the keyspace is %+v", got)
	}
	return nil
}

func (r *recoverTrial) checkBackup(t *testing.T) {
	// The latest state needs its moment while the agent's new timeline has no base backup.
	var ls struct{ Intervals []struct{ To versioned } }
	out := r.cluster.Flotilla("backup", "ls", "--backup", r.backup, "-o", "json").Stdout
	if err := json.Unmarshal([]byte(out), &ls); err != nil || len(ls.Intervals) == 0 {
		t.Fatalf("the backup has %+v: %v", ls, err)
	}
	at := fmt.Sprint(uint64(ls.Intervals[len(ls.Intervals)-1].To.Version))
	wantWords(t, r.cluster.wantCode(0, "restore", "--backup", r.backup, "--at", at, "--out", "-"), "missed")
}

func interruptRecover(t *testing.T) func(*testing.T) interruptTrial {
	l := loseMajority(t)
	return func(t *testing.T) interruptTrial { return l.prepare(t).interruptTrial }
}

// interruptedRecovery returns a recovery whose ranges have leaders, but lack the backup's data.
func interruptedRecovery(t *testing.T, nodeFlags ...string) *recoverTrial {
	r := loseMajority(t).prepare(t, nodeFlags...)
	if steps, killed := r.runUntil(t, "SetStanding-2"); !killed {
		t.Fatalf("the recovery finished after %v", steps)
	}
	return r
}

func TestARecoveryOutlastsARestartAndTheGCWindow(t *testing.T) {
	long(t)
	const window = 5 * time.Second
	r := interruptedRecovery(t, "--gc-window", window.String())
	c := r.cluster
	c.Nodes[0].Kill()
	c.Nodes[0].Start()
	c.awaitOutput("status", "1 of 1 node live")
	time.Sleep(3 * window)
	r.afterKill(c.Flotilla("health"))
	wantWords(t, c.wantCode(2, "recover", "--gone", "n2,n3"), "needs its backup")
	c.wantCode(0, r.args...)
	c.awaitOutput("status", "last verified base backup")
	r.checkBackup(t)
	r.checkAndRepeat(t)
}

func TestARecoveryOutlastsItsSurvivor(t *testing.T) {
	long(t)
	r := interruptedRecovery(t)
	c := r.cluster
	p := c.Add()
	p.ID = 104
	p.Start()
	p.AwaitJoined()
	c.eventually("nodes", "decommission", "n1")
	c.Nodes[0].Kill()
	c.awaitOutput("status", "recovery plan")
	c.eventually(r.args...) // until the node has removed n1 from its members
	r.checkAndRepeat(t)
}

func TestAnAbandonedRecoveryIsNotReportedAsApplied(t *testing.T) {
	long(t)
	r := interruptedRecovery(t)
	c, id := r.cluster, r.args[4]
	c.wantCode(4, "recover", "--abandon", "00000000")
	for range 2 {
		wantWords(t, c.wantCode(0, "recover", "--abandon", id), "data may be missing", "restore --at")
	}
	c.wantCode(0, "kv", "put", "reopened", "v")
	if health := c.Flotilla("health"); outputMatches(health, r.unfinished) {
		t.Errorf("the plan is still unfinished: %+v", health)
	}
	wantWords(t, c.wantCode(4, r.args...), "was abandoned")
}
