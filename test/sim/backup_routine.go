package sim

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

var errKilled = errors.New("the agent was killed")

// routine stands in for one goroutine of a backup agent. Like txnEnv, it runs blocking production
// code in a coroutine that only events resume. Once the agent is dead, every wait fails at once.
type routine struct {
	x     *backups
	c     *client
	ctx   context.Context // carries the routine to slowTarget
	next  func() (struct{}, bool)
	yield func(struct{}) bool
	abort func()
}

type routineKey struct{}

// spawn starts f in a new event.
func (x *backups) spawn(c *client, f func(*routine)) {
	r := &routine{x: x, c: c}
	r.ctx = context.WithValue(context.Background(), routineKey{}, r)
	r.next, r.abort = iter.Pull(func(yield func(struct{}) bool) {
		r.yield = yield
		f(r)
	})
	x.routines = append(x.routines, r)
	r.resumeAfter(0)
}

func (r *routine) resumeAfter(d time.Duration) {
	r.x.sim.loop.after(d, func() {
		if !r.c.dead {
			r.next()
		}
	})
}

// await calls start, which must arrange for one call of resumeAfter, and waits for that.
func (r *routine) await(start func()) error {
	if !r.c.dead {
		start()
		r.yield(struct{}{})
	}
	if r.c.dead {
		return errKilled
	}
	return nil
}

func (r *routine) sleep(d time.Duration) error { return r.await(func() { r.resumeAfter(d) }) }

// Do implements bulk.Client.
func (r *routine) Do(_ context.Context, request *kv.Request) (response *kv.Response, err error) {
	err = r.await(func() {
		r.c.start(&core.Call{
			Request: *request, Deadline: r.x.sim.loop.now + callTimeout,
			Done: func(got *kv.Response) {
				response = new(*got)
				r.resumeAfter(0)
			},
		})
	})
	return response, err
}

// callDriver sends a request for the backup records to a node that considers itself the placement
// driver. The reply may be lost, and a paused node may handle the request long after it timed out.
func (r *routine) callDriver(
	request *adminpb.BackupRecordsRequest,
) (reply *adminpb.BackupRecordsReply, err error) {
	s, answered := r.x.sim, false
	answer := func(got *adminpb.BackupRecordsReply, failure error) {
		if !answered {
			answered, reply, err = true, got, failure
			r.resumeAfter(0)
		}
	}
	killed := r.await(func() {
		s.loop.after(500*time.Millisecond, func() { answer(nil, errNoAnswer) })
		n := r.x.anyDriver()
		if n == nil {
			return
		}
		n.after(s.net.delay(), func() {
			n.driver.BackupRecords(n.physical.Monotonic(), request,
				func(got *adminpb.BackupRecordsReply, failure error) {
					if !chance(r.x.rand, s.clientLoss) {
						s.loop.after(s.net.delay(), func() { answer(got, failure) })
					}
				})
		})
	})
	return reply, errors.Join(killed, err)
}

func (x *backups) anyDriver() *node {
	var drivers []*node
	for _, n := range x.sim.machines {
		if n.alive && n.driver != nil && n.driver.Active() {
			drivers = append(drivers, n)
		}
	}
	if len(drivers) == 0 {
		return nil
	}
	return drivers[x.rand.IntN(len(drivers))]
}

// slowTarget is the target as agents see it. A put takes time, during which its agent may die, and
// it may lose its request or its response. An object may appear after its agent has been replaced.
type slowTarget struct{ *target.Memory }

// Put implements target.Target.
func (t slowTarget) Put(ctx context.Context, name string, data []byte) error {
	r := ctx.Value(routineKey{}).(*routine)
	x, s := r.x, r.x.sim
	latency, loss := between(x.rand, time.Millisecond, 20*time.Millisecond), 0.04
	if s.quiet {
		loss = 0
	} else if chance(x.rand, 0.02) {
		latency = between(x.rand, 0, 3*time.Second)
	}
	var failure error
	err := r.await(func() {
		r.resumeAfter(2 * latency)
		if chance(x.rand, loss) || !s.quiet && s.loop.now < x.outageEnds {
			s.count("backup_requests_lost")
			failure = target.ErrInjected
			return
		}
		s.loop.after(latency, func() { x.store(name, data) })
		if chance(x.rand, loss) {
			s.count("backup_responses_lost")
			failure = target.ErrInjected
		}
	})
	return errors.Join(err, failure)
}
