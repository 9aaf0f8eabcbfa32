package sim

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/store"
)

// A disk rollback occurs when a machine is restored from a volume snapshot, or a disk controller
// loses data that it reported as written. It undermines every guarantee of the cluster, and
// replication cannot fully mask it. Acknowledged writes may therefore be lost, but never silently.
// If a check fails after the rollback, Flotilla must have detected the loss by the end of the run,
// in one of these ways:
//
//   - The store fails to open (store.ErrRolledBack).
//   - A peer rejects the node (store.ErrDiskRollback, store.ErrEarlierIncarnation,
//     store.ErrCopiedStore). A process that learns of its rollback exits.
//   - A replica halts because its leader reports that it acknowledged more entries than it has.
//   - A range diverges: a replica halts and reports which replica has which entries.
//
// One case is undetectable (rpc/position.go): only the latest writes are lost, no peer has received
// their store position, and the leader at the time has also exited. The simulator recognizes this
// case (see gap) and counts it.
//
// The final checks are simpler than in other runs. Ranges may be permanently unavailable, so the
// remaining data is read back and compared with what was acknowledged. Placement is checked only in
// runs without a rollback.

// rollbackKind is a type of disk rollback.
type rollbackKind int

const (
	// olderCopy restores the whole directory from a copy taken while the node was running.
	olderCopy rollbackKind = iota
	// lostTail truncates the log cleanly, but keeps the current identity files.
	lostTail
	// stoppedCopy restores the whole directory from a copy taken after a clean shutdown.
	stoppedCopy
	rollbackKinds
)

func (k rollbackKind) String() string {
	return [...]string{olderCopy: "older_copy", lostTail: "lost_tail", stoppedCopy: "stopped_copy"}[k]
}

// Ages of the restored data. Short rollbacks are the hardest to detect, because nothing outside the
// replicas may have changed.
const (
	youngest = 5 * time.Millisecond
	young    = 500 * time.Millisecond
	oldest   = 30 * time.Second
)

// rollback injects a disk rollback and tracks its consequences.
type rollback struct {
	sim       *Sim
	rand      *rand.Rand
	streams   *peerStreams
	chosen    *node  // node whose disk was copied
	node      *node  // node whose disk was rolled back; nil until then
	failure   error  // first check failure since the rollback
	detection string // how Flotilla detected the loss; empty if it has not

	seen      uint64                  // highest position of the chosen store that any peer received
	seenBy    map[process]uint64      // like seen, but for each receiving process
	restored  *store.IncarnationStart // start of the first incarnation after the rollback
	positions []progress              // the chosen store's positions since the copy
	acked     time.Duration           // when a peer last received a message from the chosen node
	gap       *gap
	diverged  map[ids.RangeID]bool
	refusals  map[[2]*node]bool // keyed by rejecting and rejected node
}

func newRollback(s *Sim) *rollback {
	w := &rollback{
		sim: s, rand: stream(s.options.Seed, concernRollback), diverged: map[ids.RangeID]bool{},
		refusals: map[[2]*node]bool{}, seenBy: map[process]uint64{},
	}
	w.streams = newPeerStreams(w)
	return w
}

// begin schedules a rollback of a random kind at a random time.
func (w *rollback) begin() {
	if !w.sim.options.Rollbacks {
		return
	}
	kind := rollbackKind(w.rand.IntN(int(rollbackKinds)))
	age := between(w.rand, youngest, young)
	if chance(w.rand, 0.5) {
		age = between(w.rand, young, oldest)
	}
	at := between(w.rand, 3*time.Second, w.sim.options.Duration-age-10*time.Second)
	w.sim.loop.after(at, func() { w.copy(kind, age) })
}

// copy takes the disk copy that will be restored later. Most runs isolate another machine until the
// restore, so that writes need this disk for a quorum. The isolated machine, which lacks those
// writes, votes again after the rollback.
func (w *rollback) copy(kind rollbackKind, age time.Duration) {
	n := w.sim.machines[w.rand.IntN(len(w.sim.machines))]
	if !n.ready() || n.stalled {
		w.sim.loop.after(time.Second/2, func() { w.copy(kind, age) })
		return
	}
	if w.sim.quiet {
		return
	}
	if kind == stoppedCopy {
		n.crashIn = 0 // no power cut during a clean shutdown
		err := n.bound.Finish(n.support.table.Ceiling, n.store.Identity().FinalizeBound)
		if err != nil {
			w.sim.fail("stop %s: %v", n, err)
		}
		n.crash()
		pause := between(w.rand, time.Millisecond, time.Second)
		w.sim.loop.after(pause, func() { w.sim.restart(n) })
	}
	w.chosen = n
	w.sim.loop.tracef("the disk of %s is copied: %v", n, kind)
	disk := n.fs.CrashClone(vfs.CrashCloneCfg{})
	var apart *node
	if m := w.sim.machines[w.rand.IntN(len(w.sim.machines))]; m != n && chance(w.rand, 0.7) {
		apart = m
		w.sim.loop.tracef("%s is isolated in the meantime", m)
		w.sim.cut(m, true)
	}
	w.sim.loop.after(age, func() { w.restore(n, kind, disk, apart) })
}

// watch records the positions of the chosen store.
func (w *rollback) watch() {
	n := w.chosen
	if n == nil || w.happened() || !n.alive {
		return
	}
	at := n.store.Position()
	if len(w.positions) == 0 || w.positions[len(w.positions)-1].position < at {
		w.positions = append(w.positions, progress{w.sim.loop.now, at})
	}
}

// restore kills the process, if it is running, and installs the old disk.
func (w *rollback) restore(n *node, kind rollbackKind, disk *vfs.MemFS, apart *node) {
	s := w.sim
	if apart != nil {
		s.cut(apart, false)
	}
	if s.quiet || n.membership >= decommissioning {
		return
	}
	leaders := s.leaders()
	if n.alive {
		n.crash()
	}
	if kind == lostTail {
		if err := keepIdentity(n.fs, disk); err != nil {
			s.fail("copy the identity files of %s: %v", n, err)
			return
		}
	}
	w.gap = w.findGap(n.fs, disk, n.storeKeys(), leaders)
	w.node, n.fs = n, disk
	s.count("disk_rollbacks")
	s.count("disk_rollbacks_" + kind.String())
	s.loop.tracef("the disk of %s is rolled back: %v", n, kind)
	s.loop.after(between(w.rand, time.Millisecond, 3*time.Second), func() { s.restart(n) })
	if apart != nil {
		w.loseLeader(n, apart)
	}
}

// loseLeader cuts the power of a leader that has the writes lost in the rollback.
func (w *rollback) loseLeader(n, apart *node) {
	for _, m := range w.sim.machines {
		if m != n && m != apart && m.alive && m.table != nil && len(m.table.Reports()) > 0 {
			w.sim.loop.tracef("%s loses power too", m)
			m.crash()
			down := between(w.rand, time.Second, 10*time.Second)
			w.sim.loop.after(down, func() { w.sim.restart(m) })
			return
		}
	}
}

// keepIdentity copies the identity files, which live outside the database.
func keepIdentity(from, to *vfs.MemFS) error {
	for _, name := range []string{"IDENTITY-A", "IDENTITY-B"} {
		path := to.PathJoin("store", name)
		if err := to.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if _, err := vfs.Clone(from, to, path, path, vfs.CloneSync); err != nil {
			return err
		}
	}
	d, err := to.OpenDir("store")
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// happened reports whether the disk has been rolled back.
func (w *rollback) happened() bool { return w.node != nil }

// notice records that Flotilla has detected the loss.
func (w *rollback) notice(how, format string, args ...any) {
	s := w.sim
	words := fmt.Sprintf(format, args...)
	s.loop.tracef("detected: %s", words)
	if !w.happened() {
		s.fail("a rollback was reported although none occurred: %s", words)
		return
	}
	s.count("losses_detected_by_" + how)
	if w.detection == "" {
		w.detection = words
	}
}

// suspects reports whether the rollback may have caused a failure, and records the first such
// failure.
func (w *rollback) suspects(err error) bool {
	if !w.happened() {
		return false
	}
	if w.failure == nil {
		w.failure = err
		w.sim.loop.tracef("wrong: %v", err)
	}
	return true
}

// startFailed reports whether a boot failed because the store detected the rollback, and records
// the detection if so.
func (w *rollback) startFailed(n *node, err error) bool {
	if w.node != n || !errors.Is(err, store.ErrRolledBack) {
		return false
	}
	w.notice("its_store", "%s fails to start: %v", n, err)
	return true
}

// refused records that a node rejected a peer.
func (w *rollback) refused(n, peer *node, err error) {
	if peer != w.node {
		w.sim.err = fmt.Errorf("at %s: %s rejected %s, whose disk is intact: %w", w.sim.loop.now, n,
			peer, err)
		return
	}
	w.refusals[[2]*node{n, peer}] = true
	w.notice("another_node", "%s rejects %s: %v", n, peer, err)
}

// booted records the position at which the rolled-back store first opened.
func (w *rollback) booted(n *node) {
	if n == w.node && w.restored == nil {
		starts := n.store.IncarnationStarts()
		w.restored = &starts[len(starts)-1]
	}
}

// accepted checks a successful handshake. A process that has received a store position above the
// restored one must never accept that store again.
func (w *rollback) accepted(n, peer *node) {
	if seen := w.seenBy[n.process()]; peer == w.node && seen > w.restored.Position {
		w.sim.err = fmt.Errorf("at %s: %s accepted %s, whose store was rolled back from position %d to %d",
			w.sim.loop.now, n, peer, seen, w.restored.Position)
	}
	if w.refusals[[2]*node{n, peer}] {
		w.sim.count("accepted_again")
		w.sim.loop.tracef("%s accepts %s again", n, peer)
	}
}

// stop kills a process that has learned of its rollback, and restarts it later, as a supervisor
// would.
func (w *rollback) stop(n, by *node) {
	p := n.process()
	w.sim.loop.after(between(w.rand, time.Millisecond, 20*time.Millisecond), func() {
		if p != n.process() || !n.alive {
			return
		}
		w.sim.loop.tracef("%s exits: %s reports that its disk was rolled back", n, by)
		n.crash()
		if !w.sim.quiet {
			again := between(w.rand, time.Second, 10*time.Second)
			w.sim.loop.after(again, func() { w.sim.restart(n) })
		}
	})
}

// divergenceInterval matches the interval in package server.
const divergenceInterval = time.Second

// reportDivergence mirrors package server: it sends diverged ranges to the other nodes, and has
// them compare their data with overlapping local ranges.
func (n *node) reportDivergence() {
	for _, d := range n.table.DetectSplitBrain() {
		i := slices.IndexFunc(n.sim.machines, func(m *node) bool { return m.id == d.Node })
		if i < 0 {
			continue
		}
		m := n.sim.machines[i]
		n.sim.net.call(n, m, func(func(func())) {
			switch {
			case m.table == nil:
			case d.Divergence != nil:
				m.table.HandleDivergence(d.Divergence)
			default:
				m.table.HandleClaim(d.Claim, n.id)
			}
		})
	}
	for _, c := range n.table.Diverged() {
		for _, m := range n.sim.machines {
			if m != n {
				n.sim.net.call(n, m, func(func(func())) {
					if m.table != nil {
						m.table.HandleDivergence(c)
					}
				})
			}
		}
	}
}

// onDivergence records that a range has diverged.
func (w *rollback) onDivergence(c *metapb.Contest) {
	w.diverged[ids.RangeID(c.GetRangeId())] = true
	w.notice("a_range", "r%d: %s", c.GetRangeId(), ranges.DescribeDivergence(c))
}

// concludeRollback runs the final checks after a disk rollback.
func (s *Sim) concludeRollback() {
	w := s.rollback
	rows, read := s.readBack()
	checks := []func() error{s.registers.check}
	if read {
		checks = append(checks, func() error { return s.checkInserts(rows) },
			func() error { return s.checkCounters(rows) })
	} else if len(w.diverged) == 0 && !w.lostQuorum() {
		s.fail("some keys are unreadable after healing, although every range has a quorum:\n%s",
			s.describe())
	}
	for _, check := range checks {
		if err := check(); err != nil {
			s.count("losses_of_writes")
			s.fail("%v", err)
			break
		}
	}
	w.findHalted()
	w.checkDetected()
}

// lostQuorum reports whether some range cannot form a quorum without the rolled-back node. Such a
// range needs an administrator to intervene, but has lost no data.
func (w *rollback) lostQuorum() bool {
	for _, voters := range w.sim.voters() {
		rest := slices.DeleteFunc(slices.Clone(voters), func(n *node) bool { return n == w.node })
		if len(rest) <= len(voters)/2 && w.detection != "" {
			w.sim.count("ranges_that_need_the_old_disk")
			return true
		}
	}
	return false
}

// checkDetected fails the run if a check failed and Flotilla did not detect the loss.
func (w *rollback) checkDetected() {
	s := w.sim
	switch {
	case s.err != nil || !w.happened():
	case w.failure == nil:
		s.count("disk_rollbacks_harmless")
	case w.detection != "":
		s.count("losses_detected")
		s.loop.tracef("detected by: %s", w.detection)
	case w.gap.explains(w):
		s.count("losses_undetectable")
	default:
		s.err = fmt.Errorf("silent data loss after the disk of %s was rolled back: %w", w.node, w.failure)
	}
}

// findHalted finds replicas that have halted because they lack entries.
func (w *rollback) findHalted() {
	for _, n := range w.sim.machines {
		if !n.alive || n.table == nil {
			continue
		}
		for _, r := range n.replicas() {
			id := ids.RangeID(r.Descriptor.RangeId)
			n.table.Describe(id, func(i *adminpb.ReplicaInfo, _ *adminpb.RangeInfo, ok bool) {
				if ok && i.RaftState == "halted" {
					w.notice("a_replica", "the replica of r%d on %s has halted", id, n)
				}
			})
		}
		n.run(func() {})
	}
	w.sim.until(w.sim.loop.now+time.Second, func() bool { return false })
}

// readBack reads all keys once all calls have completed.
func (s *Sim) readBack() (rows []kv.KeyValue, read bool) {
	const within = 3 * time.Minute
	s.until(s.loop.now+callTimeout*2, func() bool {
		for _, w := range s.workers {
			if w.open {
				return false
			}
		}
		return true
	})
	for end := s.loop.now + within; s.err == nil && s.loop.now < end && !read; {
		var final *kv.Response
		s.clients[0].scan([]byte{kv.UserPrefix}, userEnd(), s.loop.now+10*time.Second,
			func(r []kv.KeyValue, last *kv.Response) { rows, final = r, last })
		s.until(s.loop.now+20*time.Second, func() bool { return final != nil })
		read = final != nil && final.Code == kv.CodeOK
		if !read && len(s.rollback.diverged) > 0 {
			return nil, false
		}
	}
	return rows, read
}
