package process

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/s3test"
)

var (
	siteSeeds    = flag.Uint64("drill.sites", 1, "how many seeds TestSiteDrill runs")
	siteSwitches = flag.Int("site.switches", 2, "how many planned promotions to make in a row")
)

// siteFaults returns the faults, each of which returns its repair.
func siteFaults(a, b *pairedSite, s3 *s3test.Server, random *rand.Rand) map[string]func() func() {
	kill := func(p *process) func() func() {
		return func() func() { p.Kill(); return p.Start }
	}
	pause := func(p *process) func() func() {
		return func() func() { p.Signal(syscall.SIGSTOP); return func() { p.Signal(syscall.SIGCONT) } }
	}
	either := func(p *process) func() func() { return []func() func(){kill(p), pause(p)}[random.IntN(2)] }
	return map[string]func() func(){
		"a node of the primary": either(a.Nodes[random.IntN(3)]),
		"a node of the standby": either(b.Nodes[1+random.IntN(2)]),
		"the agent":             either(a.agent),
		"the standby's process": either(b.follower),
		"the object store":      func() func() { s3.Kill(); return s3.Restart },
	}
}

// Two faults hit a primary and its standby, and then the primary's site is lost. An administrator
// follows docs/operate/standby.md, and interrupts each promotion once.
func TestSiteDrill(t *testing.T) {
	long(t)
	for seed := *firstDrill; seed < *firstDrill+*siteSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			drillSites(t, rand.New(rand.NewPCG(seed, 1)))
		})
	}
}

func drillSites(t *testing.T, random *rand.Rand) {
	s3 := s3test.Start(t)
	a, b := startSites(t, 3, s3)
	linger := func(most time.Duration) { time.Sleep(time.Duration(random.Int64N(int64(most)))) }
	interrupted := func(s *pairedSite, flags ...string) client.Version {
		first := s.spawn(append(s.standby("promote"), flags...)...)
		linger(100 * time.Millisecond << random.IntN(6))
		first.Kill()
		return s.promote(flags...)
	}
	a.wantCode(0, "ranges", "split", "--at", "m")
	b.wantCode(0, "ranges", "split", "--at", "d")
	log := &siteLog{versions: map[int]client.Version{}}
	stop := log.write(a)
	a.backUp()
	b.follow()

	faults := siteFaults(a, b, s3, random)
	names := slices.Sorted(maps.Keys(faults))
	repairs := map[string]func(){}
	for _, i := range random.Perm(len(names))[:2] {
		t.Log("fault:", names[i])
		repairs[names[i]] = faults[names[i]]()
		linger(4 * time.Second)
	}
	lostSite := append([]*process{a.agent}, a.Nodes...)
	for _, p := range lostSite {
		p.Kill()
	}
	stop()
	if repair := repairs["the object store"]; repair != nil {
		repair()
	}
	b.wantCode(0, b.standby("promote")...)
	version := interrupted(b, "--apply")
	lost, lostEtcd := log.check(b, version)
	t.Logf("lost %d transactions and %d etcd keys", len(lost), len(lostEtcd))
	stop = log.write(b)
	for _, name := range []string{"a node of the standby", "the standby's process"} {
		if repair := repairs[name]; repair != nil {
			repair()
		}
	}

	a.StartAll()
	a.agent.Start()
	b.backUp()
	a.awaitOutput("mode", "its standby may be serving")
	a.poll("the lost writes to be listed", func() error {
		args := []string{"backup", "changes", "--backup", a.backup, "--after-version", fmt.Sprint(uint64(version))}
		if r := a.Flotilla(args...); !strings.Contains(r.Stderr, "is complete") {
			return errors.New(r.Stderr)
		}
		listed := a.wantCode(0, args...) + a.wantCode(0, append(args, "--keyspace", "default")...)
		keys := slices.Clone(lostEtcd)
		for _, n := range lost {
			keys = append(keys, fmt.Sprintf(`window/%06d","value":"%d`, n, n))
		}
		for _, key := range keys {
			if !strings.Contains(listed, `"`+key+`"`) {
				return errors.New(key + " is missing")
			}
		}
		return nil
	})

	a.follow("--replace")
	a.wantCode(0, a.standby("verify")...)
	version = interrupted(a, a.planned()...)
	stop()
	if lost, stillLost := log.check(a, version); len(lost) > 0 || !slices.Equal(stillLost, lostEtcd) {
		t.Errorf("the failback lost %v, and lacks %v instead of %v", lost, stillLost, lostEtcd)
	}
}

func TestPlannedPromotionsLoseNothing(t *testing.T) {
	long(t)
	primary, standby := startSites(t, 1, nil)
	log := &siteLog{versions: map[int]client.Version{}}
	for range *siteSwitches {
		stop := log.write(primary)
		primary.backUp()
		standby.follow("--replace")
		version := standby.promote(standby.planned()...)
		stop()
		standby.must(standby.follower.Cmd.Wait())
		primary.wantRefusal("taken over", "kv", "get", "count", "--timeout", "2s")
		primary.wantRefusal("--force", "mode", "read-write")
		// Until its agent has resumed, the check of the cluster's own backup would refuse first.
		standby.wantRefusal("outdated", standby.standby("run", "--replace", "--skip-backup-check")...)
		if lost, lostEtcd := log.check(standby, version); len(lost)+len(lostEtcd) > 0 {
			t.Fatalf("lost %v and %v", lost, lostEtcd)
		}
		if log, _ := os.ReadFile(primary.agent.LogPath); bytes.Contains(log, []byte("has fallen behind")) {
			t.Fatal("the agent's watch stalled while its cluster was offline")
		}
		primary, standby = standby, primary
	}
}
