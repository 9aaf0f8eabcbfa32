package process

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var backupSoak = flag.Bool("process.backup-soak", false,
	"run TestRestoresAreExactDespiteRandomKills for ten minutes, with 100 restores")

// killable is something that a fault test kills and starts again.
type killable struct {
	name        string
	kill, start func()
	down        bool
	next        time.Time // when it changes its state
	kills       int
}

// killAtRandom kills and restarts each victim on its own schedule, so that outages overlap. Once in
// a while an outage lasts up to longest. supervise is called often.
func killAtRandom(random *rand.Rand, d, longest time.Duration, victims []*killable, supervise func()) {
	upTo := func(limit time.Duration) time.Time {
		return time.Now().Add(time.Duration(random.Int64N(int64(limit))))
	}
	for _, v := range victims {
		v.next = upTo(d / 40)
	}
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		supervise()
		for _, v := range victims {
			switch {
			case time.Now().Before(v.next):
			case v.down:
				v.start()
				v.down, v.next = false, upTo(min(d/2, 20*time.Second))
			default:
				v.kill()
				if v.down, v.next = true, upTo(2*time.Second); random.IntN(10) == 0 {
					v.next = upTo(longest)
				}
				v.kills++
			}
		}
	}
	for _, v := range victims {
		if v.down {
			v.start()
			v.down = false
		}
	}
}

func TestRestoresAreExactDespiteRandomKills(t *testing.T) {
	long(t)
	const accounts, total = 100, 100 * 1000
	duration, restores, longest, baseInterval := 15*time.Second, 20, 3*time.Second, "3s"
	if *backupSoak {
		// The longest outages make the agent catch up by export, and outlast the GC window.
		duration, restores, longest, baseInterval = 10*time.Minute, 100, time.Minute, "45s"
	}
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	b, s3 := withS3Backup(startCluster(t, 3, "--gc-window", "20s"))
	bank := []string{
		"run", "bank", "--endpoints", strings.Join(b.Endpoints(), ","), "--accounts", fmt.Sprint(accounts),
		"--ranges", "6", "--clients", "8", "--rate", "200",
	}
	if r := b.Run("", "flotilla-loadtest", append(bank, "--ops", "1")...); r.Code != 0 {
		t.Fatalf("create the accounts: %s", r.Stderr)
	}
	load := &testcluster.Node{
		T: t, Executable: b.Binary("flotilla-loadtest"), LogPath: filepath.Join(t.TempDir(), "log"),
		Flags: append(bank, "--duration", "1h", "--timeout", "5m"),
	}
	load.Start()
	defer load.Kill()
	a := b.startAgent("--base-interval", baseInterval)
	a.AwaitLog(baseVerified, wait.Timeout)

	stopReading := sampleMoments(t, b, duration/time.Duration(10*restores))
	var node *process
	victims := []*killable{
		{name: "agent", kill: a.Kill, start: a.Start},
		{name: "S3 server", kill: s3.Kill, start: s3.Restart},
		{name: "nodes", start: func() { node.Start() }, kill: func() {
			node = b.Nodes[random.IntN(len(b.Nodes))]
			node.Kill()
		}},
	}
	// An agent exits if it cannot reach the target when it starts, and systemd would restart it.
	supervise := func() {
		if a.Cmd != nil && hasExited(a) {
			a.Kill()
			time.Sleep(200 * time.Millisecond)
			a.Start()
		}
	}
	killAtRandom(random, duration, longest, victims, supervise)
	moments := stopReading()
	if hasExited(load) {
		t.Fatalf("the workload ended:\n%s", textOf(t, load.LogPath))
	}
	b.poll("the log to reach the last read", func() error {
		supervise()
		return b.restore(moments[len(moments)-1])
	})
	load.Kill()

	if len(moments) < restores {
		t.Fatalf("the balances changed between only %d reads", len(moments))
	}
	random.Shuffle(len(moments), func(i, j int) { moments[i], moments[j] = moments[j], moments[i] })
	for _, m := range moments[:restores] {
		b.mustRestore(m)
		if n, sum := sumOfBalances(m.text); n != accounts || sum != total {
			t.Fatalf("at %d, %d accounts hold %d", m.at, n, sum)
		}
	}
	expectOneTimeline(t, a)
	b.succeed("backup verify")
	log := textOf(t, a.LogPath)
	t.Logf("%d of %d moments restored; %d verified base backups, %d catch-ups",
		restores, len(moments), strings.Count(log, baseVerified), strings.Count(log, "caught up"))
	for _, v := range victims {
		t.Logf("%s: killed %d times", v.name, v.kills)
	}
}

// sampleMoments reads all keys periodically. stop returns the reads that differ from their
// predecessors.
func sampleMoments(t *testing.T, b *backedUp, every time.Duration) (stop func() []moment) {
	cl := b.Open()
	ctx, cancel := context.WithCancel(t.Context())
	var moments []moment
	var reading sync.WaitGroup
	reading.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(every) {
			m, err := readMoment(t, cl)
			if err == nil && (len(moments) == 0 || m.text != moments[len(moments)-1].text) {
				moments = append(moments, m)
			}
		}
	})
	t.Cleanup(reading.Wait)
	return func() []moment {
		cancel()
		reading.Wait()
		return moments
	}
}

func sumOfBalances(text string) (accounts, sum int) {
	for line := range strings.Lines(text) {
		_, value, _ := strings.Cut(strings.TrimSpace(line), "\t")
		balance, _ := strconv.Atoi(value)
		accounts, sum = accounts+1, sum+balance
	}
	return accounts, sum
}
