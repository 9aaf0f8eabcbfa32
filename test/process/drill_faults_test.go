package process

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// clockError exceeds the TTL of the long-lived keys, so they expire if the cluster time jumps by it.
const clockError = longTTL + 10*time.Minute

type drillFault struct {
	name   string
	inject func(*drill)
	// weight is how often it is drawn. The faults that lose data have the most to go wrong.
	weight int
	// slowClocks is how far all clocks must be behind when the cluster is created.
	slowClocks time.Duration
}

// drawFaults returns two different faults. Those that need a working cluster come first.
func drawFaults(random *rand.Rand) [2]drillFault {
	all := []drillFault{
		{"a copy of the cluster runs the backup", (*drill).runClone, 1, 0},
		{"all clocks are corrected forward", (*drill).correctClocks, 2, clockError},
		{"a rollout replaces a volume and stops the next pod", (*drill).rollOut, 1, 0},
		{"an etcd import is interrupted", (*drill).interruptImport, 1, 0},
		{"the agent hangs and has a standby", (*drill).hangAgent, 1, 0},
		{"the agent is killed", (*drill).killAgents, 1, 0},
		{"the S3 server is down", (*drill).stopS3, 1, 0},
		{"a prefix is deleted", (*drill).deletePrefix, 3, 0},
		{"an object of the backup is damaged", (*drill).damageBackup, 2, 0},
		{"all clocks are set wrong", (*drill).breakClocks, 2, 0},
		{"all nodes restart, and two swap addresses", (*drill).swapAddresses, 1, 0},
		{"a disk is corrupt", (*drill).corruptDisk, 1, 0},
		{"two of three nodes are gone", (*drill).loseMajority, 5, 0},
		{"the site is gone", (*drill).loseSite, 4, 0},
	}
	var urn []int
	for i, f := range all {
		urn = append(urn, slices.Repeat([]int{i}, f.weight)...)
	}
	a := urn[random.IntN(len(urn))]
	urn = slices.DeleteFunc(urn, func(i int) bool { return i == a })
	b := urn[random.IntN(len(urn))]
	return [2]drillFault{all[min(a, b)], all[max(a, b)]}
}

// knownFaults is what the administrator knows without asking the tools.
type knownFaults struct {
	// lost has the nodes whose data is gone or corrupt, with their machine until it is replaced.
	lost         map[string]*process
	corrupt      *process // it is started again, and may repair itself
	clocksWrong  bool
	majorityLost bool
	losingSite   bool // the next recovery is interrupted for good
	s3Down       bool
	deleted      bool     // user/ must be brought back
	importLine   []string // a command that was killed
}

func (d *drill) anyNode() *process { return d.Nodes[d.random.IntN(len(d.Nodes))] }

func (d *drill) startAll() {
	for _, p := range d.Nodes {
		d.start(p)
	}
}

func (d *drill) killAll() {
	for _, p := range d.Nodes {
		p.Kill()
	}
}

// runClone starts snapshots of all disks in place of the cluster, at its addresses. The copy gets
// data of its own, and runs the backup once.
func (d *drill) runClone() {
	d.killAll()
	var originals, copies []string
	for _, p := range d.Nodes {
		dir := filepath.Join(d.t.TempDir(), "copy")
		d.must(os.CopyFS(dir, os.DirFS(p.Data)))
		originals, copies = append(originals, p.Data), append(copies, dir)
	}
	startFrom := func(dirs []string) {
		d.killAll()
		for i, p := range d.Nodes {
			p.Data = dirs[i]
		}
		d.startAll()
		d.eventually("kv", "count")
	}
	startFrom(originals)
	d.awaitBackup() // a copy has no evidence unless the backup has advanced
	d.stopApplications()
	d.killAgents()
	startFrom(copies)
	d.eventually("kv", "put", "log/staging", "test data")
	d.wantCode(0, "kv", "del", "--prefix", "user/1")
	r := d.Flotilla("backup", "run", "--once")
	d.logf("the copy's backup run exits with %d:\n%s", r.Code, r.Stderr)
	startFrom(originals)
	d.addAgent()
	d.startApplications()
}

func (d *drill) setClocks(offset time.Duration) {
	for _, p := range d.Nodes {
		skewClock(p, offset)
	}
}

func (d *drill) correctClocks() {
	notes := func() []string { return d.objects("note-clock-*") }
	before := notes()
	d.setClocks(0)
	// Only an agent that runs during the skew can record it.
	wait.For(d.t, "the agent to note the skew", func() bool { return !slices.Equal(notes(), before) })
}

func (d *drill) breakClocks() {
	d.setClocks([]time.Duration{clockError, -clockError}[d.random.IntN(2)])
	d.clocksWrong = true
	if p := d.anyNode(); isRunning(p) {
		d.start(p)
	}
}

// rollOut does what an upgrade of machines with local disks does: it waits for readiness alone.
func (d *drill) rollOut() {
	i := d.random.IntN(len(d.Nodes))
	replaced, next := d.Nodes[i], d.Nodes[(i+1)%len(d.Nodes)]
	d.lost[nodeName(d.t, replaced)] = nil
	d.replaceDisk(replaced)
	d.start(replaced)
	// The replicas of the lost node move once it is decommissioned, which status advises.
	d.followStatusUntil("the pod to be ready", func() error { return rolloutProbe(replaced) })
	next.Kill()
	d.log.awaitWrites()
}

func rolloutProbe(p *process) error {
	resp, err := (&http.Client{Timeout: wait.Timeout}).Get("http://" + p.HTTP + "/readyz?rollout")
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	text, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return errors.Join(err, errors.New(string(text)))
	}
	return err
}

func (d *drill) interruptImport() {
	file := writeEtcdSnapshot(d.t, importedKeys, 10_000)
	d.importLine = []string{"etcd", "import", importedKeyspace, file}
	if r := d.runKilled(1+d.random.IntN(4), d.importLine...); r.Code >= 0 {
		d.t.Fatalf("the import was not interrupted: %+v", r)
	}
}

func (d *drill) hangAgent() {
	d.agents[0].Signal(syscall.SIGSTOP)
	// An agent logs its first line after it has opened the backup. If the next fault prevented that,
	// it would exit, and the drill has no systemd to restart it.
	d.addAgent().AwaitLog("\n", wait.Timeout)
}

func (d *drill) stopS3() {
	d.s3.Kill()
	d.s3Down = true
}

func (d *drill) deletePrefix() {
	d.wantCode(0, "kv", "del", "--prefix", "user/")
	d.log.markDeleted("user/")
	d.deleted = true
}

// objects returns the files of the current backup that match a pattern.
func (d *drill) objects(pattern string) []string {
	files, err := filepath.Glob(filepath.Join(d.s3.Dir, d.backup, pattern))
	d.must(err)
	return files
}

func (d *drill) damageBackup() {
	files := d.objects([]string{"*/log/*", "*/log/*", "*/part/*", "*/base/*", "backup.json"}[d.random.IntN(5)])
	file := files[int(d.random.Float64()*float64(len(files)))]
	data, err := os.ReadFile(file)
	d.must(err)
	how := []string{"deleted", "truncated", "changed"}[d.random.IntN(3)]
	switch how {
	case "deleted":
		d.must(os.Remove(file))
	case "truncated":
		d.must(os.WriteFile(file, data[:len(data)/2], 0o600))
	case "changed":
		data[len(data)/2] ^= 1
		d.must(os.WriteFile(file, data, 0o600))
	}
	d.logf("%s: %s", how, strings.TrimPrefix(file, d.s3.Dir))
}

func (d *drill) swapAddresses() {
	d.killAll()
	a, b := d.Nodes[0], d.Nodes[1+d.random.IntN(2)]
	names := fmt.Sprint(nodeName(d.t, a), " and ", nodeName(d.t, b))
	a.Data, b.Data = b.Data, a.Data
	d.startAll()
	d.followStatusUntil(names+" to be ready", func() error {
		return errors.Join(rolloutProbe(d.Nodes[0]), rolloutProbe(d.Nodes[1]), rolloutProbe(d.Nodes[2]))
	})
}

func (d *drill) corruptDisk() {
	p := d.anyNode()
	p.Kill()
	manifests, err := filepath.Glob(filepath.Join(p.Data, "engine", "MANIFEST-*"))
	d.must(err)
	for _, file := range manifests {
		d.must(os.WriteFile(file, []byte(strings.Repeat("damage", 100)), 0o600))
	}
	d.corrupt, d.lost[nodeName(d.t, p)] = p, p
}

// loseMajority loses two nodes, one of which may be the corrupt one. The survivor may be stale.
func (d *drill) loseMajority() {
	others := slices.DeleteFunc(slices.Clone(d.Nodes), func(p *process) bool { return p == d.corrupt })
	survivor := others[int(d.random.Float64()*float64(len(others)))]
	stale, podsReturn := d.random.IntN(2) == 0, d.random.IntN(3) == 0
	if stale {
		survivor.Kill()
		time.Sleep(4 * time.Second) // the backup gets ahead of it
	}
	for _, p := range others {
		if p != survivor {
			d.lost[nodeName(d.t, p)] = p
			d.replaceDisk(p)
		}
	}
	for name, p := range d.lost {
		if podsReturn && p != nil && p != d.corrupt {
			d.start(p)
			d.lost[name] = nil
		}
	}
	if !isRunning(survivor) {
		d.start(survivor)
	}
	d.majorityLost = true
	d.logf("%s survives; stale: %v; empty pods return: %v", nodeName(d.t, survivor), stale, podsReturn)
}

// loseSite loses all machines. If a majority is gone already, that happens during its recovery.
func (d *drill) loseSite() {
	if d.losingSite = d.majorityLost; d.losingSite {
		d.followStatusUntil("a recovery to be interrupted", func() error {
			if d.losingSite {
				return errors.New("none has begun")
			}
			return nil
		})
		time.Sleep(4 * time.Second) // in which the agent must not adopt the incomplete data
	}
	d.killAgents()
	for _, p := range d.Nodes {
		d.lost[nodeName(d.t, p)] = p
		d.replaceDisk(p)
	}
	d.corrupt = nil
}
