package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// backupTimeout is how long the backup may take to start, and to catch up after healing.
const backupTimeout = time.Minute

// backups runs a continuous backup (Options.Backups). It starts and kills agents, takes the target
// away for longer than the GC window, and compacts the keyspace. No limit of the protection is
// reached, so the backup must stay in one timeline.
type backups struct {
	sim      *Sim
	rand     *rand.Rand
	agents   []*backupAgent // those that may be alive
	routines []*routine
	ended    bool

	objects    *target.Memory
	backup     *format.Backup // on slowTarget
	timeline   format.Timeline
	outageEnds time.Duration
	logEnd     hlc.Timestamp // where the log in the target ends
	bases      []format.Name
	recorded   hlc.Timestamp // the highest checkpoint that any agent has tried to record

	committed map[written]rows.Row // every version that any store has held
	newest    hlc.Timestamp        // the highest timestamp in committed
}

func newBackups(s *Sim) *backups {
	return &backups{
		sim: s, rand: stream(s.options.Seed, concernBackup), objects: target.NewMemory(),
		committed: map[written]rows.Row{},
	}
}

// begin starts the backup, and waits until every node knows of it. Before that, a node may collect
// history that the backup needs.
func (x *backups) begin() bool {
	s, ctx := x.sim, context.Background()
	if !s.options.Backups {
		return true
	}
	_, err := format.Init(ctx, x.objects, format.Config{Cluster: 1, Seed: s.options.Seed | 1})
	if err == nil {
		x.backup, err = format.Open(ctx, slowTarget{x.objects}, nil)
	}
	if err != nil {
		return s.failed("create the backup: %v", err)
	}
	start := s.machines[0].clock.NowOrLast()
	x.backup, x.timeline = x.backup.WithPartBytes(backupPartBytes), format.Timeline(start)
	x.logEnd, x.recorded = start, start
	x.supervise()
	unaware := func(n *node) bool { return n.table.ProtectedForBackups() < start }
	aware := func() bool { return !slices.ContainsFunc(s.machines, unaware) }
	if !s.until(s.loop.now+backupTimeout, aware) {
		return s.failed("not all nodes have received the backup's checkpoint")
	}
	x.disturb()
	if s.options.Creators > 0 {
		x.compact(x.newClient())
	}
	return true
}

func (x *backups) newClient() *client {
	c := newClient(x.sim, len(x.sim.clients))
	x.sim.clients = append(x.sim.clients, c)
	return c
}

func (x *backups) startAgent() {
	a := &backupAgent{x: x, c: x.newClient(), stopWatch: func() {}}
	x.agents = append(x.agents, a)
	x.spawn(a.c, a.run)
}

// supervise reads the stores periodically, and restarts the agent like a service manager.
func (x *backups) supervise() {
	x.collect()
	x.checkThresholds()
	x.agents = slices.DeleteFunc(x.agents, func(a *backupAgent) bool { return a.c.dead })
	if len(x.agents) == 0 && !x.ended {
		x.startAgent()
	}
	x.sim.loop.after(collectInterval, x.supervise)
}

// disturb injects the faults that are specific to backups.
func (x *backups) disturb() {
	s := x.sim
	s.loop.after(between(x.rand, 0, 8*time.Second), func() {
		switch p := x.rand.IntN(10); {
		case s.quiet:
			return
		case p < 4:
			x.startAgent() // a standby that wrongly takes the owner for dead
		case p < 8 && len(x.agents) > 0:
			s.count("backup_agents_killed")
			x.agents[x.rand.IntN(len(x.agents))].kill()
		case s.loop.now > x.outageEnds:
			s.count("backup_outages")
			x.outageEnds = s.loop.now + between(x.rand, time.Second, 12*time.Second)
		}
		x.disturb()
	})
}

// compact compacts the keyspace to its newest revision from time to time.
func (x *backups) compact(c *client) {
	s := x.sim
	s.loop.after(between(x.rand, 0, 4*time.Second), func() {
		if s.quiet {
			return
		}
		request := &pb.CompactionRequest{Revision: s.creators.maxRevision}
		s.creators.call(c, kv.Request{Verb: kv.VerbRun}, request, &pb.CompactionResponse{},
			func(known bool, err error) {
				if known && err == nil {
					s.count("keyspaces_compacted")
				}
				x.compact(c)
			})
	})
}

// expected returns err, after failing the run unless the injected faults can explain it.
func (x *backups) expected(err error) error {
	for _, kind := range []error{
		nil, errKilled, target.ErrInjected, flotilla.ErrUnavailable, flotilla.ErrTooOld,
	} {
		if errors.Is(err, kind) {
			return err
		}
	}
	x.sim.fail("backup agent: %v", err)
	return err
}

// store completes a put.
func (x *backups) store(name string, data []byte) {
	s := x.sim
	if err := x.objects.Put(context.Background(), name, data); err != nil {
		s.fail("store a backup object: %v", err)
	}
	s.loop.tracef("backup object %s", name)
	switch n, _ := format.ParseName(name); n.Kind {
	case format.KindBase:
		s.count("backup_bases")
		x.bases = append(x.bases, n)
	case format.KindLog, format.KindLogManifest:
		if n.From > x.logEnd {
			s.fail("log file %s leaves a hole after %d", name, x.logEnd)
		}
		if n.From < x.logEnd && n.To > x.logEnd {
			s.count("backup_logs_overlapped")
		}
		x.logEnd = max(x.logEnd, n.To)
	}
}

// recording checks a checkpoint that an agent is about to record. It also reads the stores, because
// a keyspace may collect the versions up to the checkpoint at once.
func (x *backups) recording(checkpoint hlc.Timestamp) {
	if checkpoint > x.logEnd {
		x.sim.fail("an agent records checkpoint %d, but the log ends at %d", checkpoint, x.logEnd)
	}
	if checkpoint > x.recorded {
		x.recorded = checkpoint
		x.collect()
	}
}

// checkThresholds checks that no range has collected history that the backup may still need.
func (x *backups) checkThresholds() {
	for _, n := range x.sim.machines {
		if !n.alive || n.store == nil {
			continue
		}
		replicas, err := n.store.State().Replicas()
		if err != nil {
			x.sim.fail("read the replicas of %s: %v", n, err)
		}
		for _, r := range replicas {
			if at := hlc.Timestamp(r.Applied.GetGcThreshold()); at > x.recorded {
				x.sim.fail("r%d on %s has GC threshold %d, above the backup's checkpoint %d",
					r.Descriptor.GetRangeId(), n, at, x.recorded)
			}
		}
	}
}

// collect adds the versions in all stores to committed.
func (x *backups) collect() {
	all := format.AllKeys()
	for _, n := range x.sim.machines {
		if !n.alive || n.store == nil {
			continue
		}
		db := n.store.State().DB()
		list, _, err := mvcc.Changes(db, all.Start, all.End, 0, hlc.MaxTimestamp, 1<<30)
		if err != nil {
			x.sim.fail("read the versions of %s: %v", n, err)
		}
		for i := range list {
			c := &list[i]
			v := written{string(c.Key), c.Timestamp}
			if _, known := x.committed[v]; !known && agent.Stored(c.Key) {
				x.newest = max(x.newest, c.Timestamp)
				x.committed[v] = cloneRow(rows.Row{
					Key: c.Key, Value: c.Value, Timestamp: c.Timestamp, Deleted: c.Deleted,
					Expiry: c.Expiry,
				})
			}
		}
	}
}

// catchUp waits for the log of a healed cluster to catch up, and for one more base. It then ends
// the agents, whose renewals would keep the cluster from quiescing.
func (x *backups) catchUp() bool {
	s := x.sim
	if !s.options.Backups {
		return true
	}
	x.collect()
	end, bases := x.newest, len(x.bases)
	caughtUp := func() bool { return x.logEnd >= end && len(x.bases) > bases }
	if !s.until(s.loop.now+backupTimeout, caughtUp) {
		return s.failed("%s after healing the backup has %d new bases, and its log ends at %d; want one, and %d",
			backupTimeout, len(x.bases)-bases, x.logEnd, end)
	}
	x.ended = true
	for _, a := range x.agents {
		a.kill()
	}
	return true
}

// stop unwinds all coroutines at the end of a run.
func (x *backups) stop() {
	for _, r := range x.routines {
		r.c.dead = true
	}
	for _, a := range x.agents {
		a.stopWatch = func() {}
	}
	for _, r := range x.routines {
		r.abort()
	}
}
