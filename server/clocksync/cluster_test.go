package clocksync

import (
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
)

// cluster runs agreements on virtual time.
type cluster struct {
	t        *testing.T
	now      time.Duration // true time since the epoch
	machines []*machine
}

type machine struct {
	*osclock.Clock
	c      *cluster
	wrong  time.Duration // error of the system clock
	booted time.Duration

	bound  hlc.Timestamp
	anchor Anchor
	a      *Agreement // nil while the node is down
}

func (m *machine) Boot() (string, time.Duration) { return fmt.Sprint(m.booted), m.c.now - m.booted }

func newCluster(t *testing.T, size int) *cluster {
	c := &cluster{t: t, now: 56 * 365 * 24 * time.Hour}
	for range size {
		c.machines = append(c.machines, &machine{c: c})
	}
	c.start(c.machines...)
	c.run(time.Second)
	return c
}

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (m *machine) poll() (votes []Vote) {
	for _, peer := range m.c.machines {
		if peer == m || peer.a == nil {
			continue
		}
		votes = append(votes, NewVote(m.Wall(), m.Wall(), peer.a.Time()))
	}
	return votes
}

func (c *cluster) start(machines ...*machine) {
	for _, m := range machines {
		m.Clock = osclock.NewDriven(func() (wall, mono time.Duration) { return c.now + m.wrong, c.now })
		m.a = NewAgreement(m, slog.New(slog.DiscardHandler))
		m.a.Init(1, m.bound, m.anchor, func(a Anchor) error { m.anchor = a; return nil })
	}
	for _, m := range machines {
		votes := m.poll()
		for i := 0; !m.a.Start(votes[:i], len(c.machines), i == len(votes)); {
			i++
		}
		c.must(m.a.SaveAnchor())
	}
}

func (c *cluster) stop(reboot bool, machines ...*machine) {
	for _, m := range machines {
		if m.a = nil; reboot {
			m.booted = c.now
		}
	}
}

func (c *cluster) set(wrong time.Duration, machines ...*machine) {
	for _, m := range machines {
		m.wrong = wrong
	}
}

func (c *cluster) run(d time.Duration) {
	c.t.Helper()
	for range d / CheckInterval {
		c.now += CheckInterval
		for i, m := range c.machines {
			if m.a == nil {
				continue
			}
			if m.a.PollDue() {
				c.must(m.a.Update(m.poll(), len(c.machines)))
			}
			c.must(m.a.SaveAnchor())
			m.bound = max(m.bound, hlc.New(m.Wall()+BoundWindow.Milliseconds(), 0))
			if m.a.CheckLockout(m.bound); m.a.Lockout() > 0 {
				c.t.Fatalf("node %d is locked out for %v", i, m.a.Lockout())
			}
		}
	}
}

// wantGain checks the cluster time of the running nodes against the true time.
func (c *cluster) wantGain(low, high time.Duration) {
	c.t.Helper()
	for i, m := range c.machines {
		if gain := millis(m.Wall()) - c.now; m.a != nil && (gain < low || gain > high) {
			c.t.Fatalf("node %d has gained %v, want %v to %v", i, gain, low, high)
		}
	}
}

func TestClusterTimeMeasuresElapsedTimeThroughCorrections(t *testing.T) {
	t.Parallel()
	for _, size := range []int{1, 3, 5} {
		for set := 1; set <= size; set++ {
			for restarted := 0; restarted <= size; restarted++ {
				for variant := range 8 {
					by := []time.Duration{time.Hour, -time.Hour}[variant&1]
					reboot, whileDown := variant&2 != 0, variant&4 != 0
					t.Run(fmt.Sprint(size, set, restarted, by, reboot, whileDown), func(t *testing.T) {
						correctAndRestart(newCluster(t, size), set, restarted, by, reboot, whileDown)
					})
				}
			}
		}
	}
}

func correctAndRestart(c *cluster, set, restarted int, by time.Duration, reboot, whileDown bool) {
	const down = time.Minute
	size, lost := len(c.machines), time.Duration(0)
	if reboot && restarted == size {
		if lost = down; whileDown && by > 0 && set*2 > size {
			return // indistinguishable from downtime
		}
	}
	if c.set(by, c.machines[:set]...); !whileDown {
		c.run(time.Second)
	}
	c.stop(reboot, c.machines[:restarted]...)
	c.run(down)
	c.start(c.machines[:restarted]...)
	c.run(pollInterval)
	c.wantGain(-lost, 0)
	for _, m := range c.machines {
		if problem, small := m.a.DescribeSkew(); small == (set*2 > size) {
			c.t.Fatalf("problem %q", problem)
		}
	}
}

func TestClusterTimeSlowsDownOnlyOnAllNodesTogether(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	last := c.machines[2]
	c.set(-time.Minute, c.machines...)
	c.run(defaultSlowAfter - time.Second)
	c.stop(false, last)
	c.run(time.Minute)
	c.wantGain(0, 0)
	c.start(last)
	c.run(defaultSlowAfter - time.Second)
	c.wantGain(-2*maxSlewLag, 0)
	c.run(slewDivisor * time.Minute)
	c.wantGain(-time.Minute, Tolerance-time.Minute)
	if last.a.Skew() != 0 || last.a.TimeOfDay().Corrected == 0 {
		t.Fatalf("skew %v, corrected at %d", last.a.Skew(), last.a.TimeOfDay().Corrected)
	}
}

func TestAStepOnOneNodeReachesAll(t *testing.T) {
	t.Parallel()
	for restarted := range 4 {
		c := newCluster(t, 3)
		c.set(time.Hour, c.machines...)
		c.run(time.Second)
		for _, m := range c.machines {
			m.a.Pause(1)
		}
		c.must(c.machines[0].a.Step(1, time.Hour))
		c.start(c.machines[:restarted]...)
		c.run(2 * time.Second)
		c.wantGain(time.Hour, time.Hour)
		if a := c.machines[2].a; a.Paused() || a.Skew() != 0 {
			t.Fatalf("paused %v, skew %v", a.Paused(), a.Skew())
		}
	}
}

func TestAStepNeedsAnUnbrokenPause(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	m := c.machines[0]
	c.set(time.Hour, m)
	c.run(time.Second)
	for i, end := range []func(){
		func() { c.run(pauseTimeout) }, func() { c.start(m) },
		func() { m.a.Pause(2) }, func() { m.a.Cancel(1) },
	} {
		m.a.Pause(1)
		end()
		if err := m.a.Step(1, time.Hour); !errors.Is(err, ErrPauseEnded) {
			t.Fatalf("case %d: %v", i, err)
		}
	}
	if m.a.Pause(1); m.a.Step(1, 2*time.Hour) == nil {
		t.Fatal("stepped past the system clock")
	}
	c.wantGain(0, 0)
}

func TestALoneSurvivorRecoversAtThePresent(t *testing.T) {
	t.Parallel()
	for _, reboot := range []bool{false, true} {
		for _, wrong := range []time.Duration{0, -time.Hour} {
			c := newCluster(t, 3)
			m, checkpoint := c.machines[0], hlc.Timestamp(0)
			c.stop(reboot, c.machines...)
			c.now += 24 * time.Hour
			if c.set(wrong, m); wrong != 0 {
				checkpoint = hlc.New(c.now.Milliseconds(), 0)
			}
			c.start(m)
			c.must(m.a.Recover(checkpoint))
			c.wantGain(0, MaxAhead)
		}
	}
}

// Release 0.3.0 ignores the anchor, and may move the cluster time while the node runs it.
func TestAnAnchorBehindTheBoundIsIgnored(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	m := c.machines[0]
	c.set(time.Hour, m)
	c.run(time.Second)
	m.bound = hlc.New(m.Real(), 0)
	c.now += time.Minute
	c.start(m)
	c.wantGain(time.Hour, time.Hour)
}
