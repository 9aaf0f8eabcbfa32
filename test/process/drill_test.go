package process

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/s3test"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var (
	firstDrill = flag.Uint64("drill.first", 1, "the first seed of TestDisasterDrill")
	drillSeeds = flag.Uint64("drill.seeds", 2, "how many seeds TestDisasterDrill runs")
)

const (
	drillAccounts = 100
	// drillUsers is the number of keys under user/, the prefix that a fault deletes.
	drillUsers = 3000
)

// A drill injects two faults into a busy cluster with TLS and a backup in S3. An administrator then
// repairs it with only the commands that the tools and the runbook give. Whenever a tool prints OK
// or healthy, the data must match the clients' own log, except for the losses that a tool reported.
//
// The seed determines the faults and their parameters, but not the timing of the processes.
func TestDisasterDrill(t *testing.T) {
	long(t)
	// The compiler has a low priority, so the busy clusters that wait for it would starve it.
	if _, err := testcluster.Build("interruptible", buildInterruptible); err != nil {
		t.Fatal(err)
	}
	for seed := *firstDrill; seed < *firstDrill+*drillSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 0))
			faults := drawFaults(random)
			t.Logf("faults: %s, and then %s", faults[0].name, faults[1].name)
			d := startDrill(t, random, max(faults[0].slowClocks, faults[1].slowClocks))
			for _, f := range faults {
				d.logf("fault: %s", f.name)
				f.inject(d)
				time.Sleep(time.Duration(random.Int64N(int64(3 * time.Second))))
			}
			d.repair()
			d.checkTheBackup()
		})
	}
}

// drill is a site of three machines. A machine that replaces a lost one gets its addresses.
type drill struct {
	*cluster
	t      *testing.T
	random *rand.Rand
	began  time.Time
	dir    string
	s3     *s3test.Server
	// backup is the prefix of the current site's backup, and backups also lists the earlier ones.
	backup  string
	backups []string
	certs   string   // the nodes' certificates, which the administrator uses too
	etcd    []string // the machines' etcd addresses
	agents  []*process
	bank    *process
	log     *drillLog

	knownFaults
}

func startDrill(t *testing.T, random *rand.Rand, slowClocks time.Duration) *drill {
	d := &drill{
		cluster: newCluster(t, 3), t: t, random: random, began: time.Now(), dir: t.TempDir(),
		s3: s3test.Start(t), backup: "prod", etcd: testport.Draw(t, 3),
	}
	d.certs, d.log, d.lost = filepath.Join(d.dir, "certs"), newDrillLog(d), map[string]*process{}
	useFaultClock(t, d.cluster)
	for _, p := range d.Nodes {
		skewClock(p, -slowClocks)
	}
	d.KillOnCleanup()
	d.createSite()
	for _, key := range []string{"log/b", "log/c", "ttl/", "user/", "user/15"} {
		d.wantCode(0, "ranges", "split", "--at", key)
	}
	d.log.connect()
	d.log.load("user/", drillUsers)
	if r := d.Run("", "flotilla-loadtest", d.bankFlags("--ops", "1")...); r.Code != 0 {
		t.Fatalf("create the accounts: %s", r.Stderr)
	}
	d.wantCode(0, "backup", "init")
	d.startApplications()
	t.Cleanup(d.stopApplications)
	d.log.awaitWrites()
	d.awaitHold(d.addAgent())
	d.awaitBackup()
	return d
}

func (d *drill) logf(format string, args ...any) {
	d.t.Helper()
	d.t.Logf("%5.1f %s", time.Since(d.began).Seconds(), fmt.Sprintf(format, args...))
}

func (d *drill) clientCerts() string { return filepath.Join(d.certs, "root") }

// env returns the variables of a command that uses a directory of certificates.
func (d *drill) env(certs string) []string {
	return append(d.s3.Env(), "FLOTILLA_CERTS="+certs, "FLOTILLA_BACKUP="+d.s3.URL(d.backup),
		"FLOTILLA_BACKUP_KEY="+filepath.Join(d.dir, "backup.key"))
}

func (d *drill) useBackup(prefix string) {
	d.backup = prefix
	d.Wrapper = append([]string{"env"}, d.env(d.certs)...)
}

// createSite starts an empty cluster with a new CA.
func (d *drill) createSite() {
	d.must(os.RemoveAll(d.certs))
	d.useBackup(d.backup)
	d.wantCode(0, "cert", "create-ca")
	d.wantCode(0, "cert", "node", "127.0.0.1",
		drillKeyspace+".keyspace", importedKeyspace+".keyspace", exportedKeyspace+".keyspace")
	d.wantCode(0, "cert", "client", "root", "--out", d.clientCerts())
	for _, p := range d.Nodes {
		d.replaceDisk(p)
		d.start(p)
	}
	d.AwaitHealthy(wait.Timeout)
}

// start starts a node with the flags of the Kubernetes manifests.
func (d *drill) start(p *process) {
	p.Kill()
	p.Flags = []string{
		"start", "--data", p.Data, "--listen", p.Listen, "--http", p.HTTP, "--open-http",
		"--etcd", d.etcd[p.ID-1], "--certs", d.certs,
		"--auto-init", "--join", strings.Join(d.Endpoints(), ","),
	}
	p.Start()
}

// replaceDisk gives a machine an empty data directory.
func (d *drill) replaceDisk(p *process) {
	p.Kill()
	p.Data = filepath.Join(d.t.TempDir(), "data")
}

func isRunning(p *process) bool { return p.Cmd != nil && !hasExited(p) }

// nodeName returns the ID of the last node that ran on a machine, such as n2.
func nodeName(t *testing.T, p *process) string {
	all := regexp.MustCompile(`node (n\d+) ready`).FindAllStringSubmatch(textOf(t, p.LogPath), -1)
	return all[len(all)-1][1]
}

// addAgent starts a backup agent. If one is running, the new one is its standby.
func (d *drill) addAgent() *process {
	a := (&backedUp{d.cluster, d.env(d.clientCerts())}).startAgent()
	d.agents = append(d.agents, a)
	return a
}

func (d *drill) killAgents() {
	for _, a := range d.agents {
		a.Kill()
	}
	d.agents = nil
}

// awaitBackup waits until the backup has the writes so far.
func (d *drill) awaitBackup() {
	at := fmt.Sprint(uint64(d.log.awaitWrites()))
	d.eventually("restore", "--at", at, "--prefix", "log/", "--out", os.DevNull)
}

func (d *drill) bankFlags(more ...string) []string {
	return append([]string{
		"run", "bank", "--endpoints", strings.Join(d.Endpoints(), ","), "--accounts", strconv.Itoa(drillAccounts),
		"--ranges", "3", "--clients", "4", "--rate", "50",
	}, more...)
}

func (d *drill) startApplications() {
	d.log.start()
	if d.log.partialTransactions { // the bank would find the wrong total and exit
		return
	}
	d.bank = &testcluster.Node{
		T: d.t, Executable: d.Binary("flotilla-loadtest"), LogPath: filepath.Join(d.t.TempDir(), "log"),
		Env: d.env(d.clientCerts()), Flags: d.bankFlags("--duration", "1h", "--timeout", "5m"),
	}
	d.bank.Start()
}

func (d *drill) stopApplications() {
	d.log.stop()
	d.stopBank()
}

// stopBank fails the test if the bank's own audit has found wrong data.
func (d *drill) stopBank() {
	const wrongData = 11
	if d.bank == nil {
		return
	}
	cmd := d.bank.Cmd
	if d.bank.Kill(); cmd.ProcessState.ExitCode() == wrongData {
		d.t.Errorf("the bank's audit failed:\n%s", textOf(d.t, d.bank.LogPath))
	}
	d.bank = nil
}

func (d *drill) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}
