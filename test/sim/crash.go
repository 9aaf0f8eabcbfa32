package sim

import (
	"errors"
	"io"
	"io/fs"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// powerCut is the panic value that unwinds the stack when a machine loses power mid-event. It is
// recovered in node.survives.
type powerCut struct {
	disk *vfs.MemFS // disk contents at the time of the cut
}

// afterCommit is the store's commit hook. When crashIn reaches zero, the machine loses power
// between two commits and executes nothing further. Often all earlier commits survive, as if a
// sync had just ended.
func (n *node) afterCommit() {
	if n.crashIn == 0 {
		return
	}
	if n.crashIn--; n.crashIn > 0 {
		return
	}
	if chance(n.sim.nemesisRand, 0.7) {
		if err := n.store.Sync(); err != nil {
			n.sim.fail("sync %s before its power is cut: %v", n.id, err)
		}
	}
	//lint:allow panic unwinds the event that the power cut interrupts; survives recovers it
	panic(powerCut{disk: n.diskAfterCrash()})
}

// survives runs f and reports whether the machine still has power.
func (n *node) survives(f func()) (alive bool) {
	defer func() {
		if p := recover(); p != nil {
			cut, ok := p.(powerCut)
			if !ok {
				panic(p) //lint:allow panic re-raises an unrelated panic
			}
			n.sim.count("crashes_between_commits")
			n.sim.loop.tracef("%s loses power between two commits", n.id)
			n.die(cut.disk)
			n.sim.scheduleRestart(n)
		}
	}()
	f()
	return true
}

// crash kills the process between two events.
func (n *node) crash() { n.die(n.diskAfterCrash()) }

// diskAfterCrash returns the synced data, and sometimes a part of the rest.
func (n *node) diskAfterCrash() *vfs.MemFS {
	disk := n.fs.CrashClone(vfs.CrashCloneCfg{})
	if n.store != nil && chance(n.sim.tearRand, n.sim.options.TornWrites) {
		if err := n.tearJournal(disk); err != nil {
			n.sim.fail("tear the journal of %s: %v", n, err)
		}
	}
	return disk
}

const (
	journalDir  = "store/journal"
	sectorBytes = 512
)

// tearJournal syncs the dying store, and copies only a part of that write to disk.
//
// CrashCloneCfg.UnsyncedDataPercent cannot do this. The journal keeps unsynced records in memory,
// so the file system has nothing to tear, and CrashClone draws its random numbers in map order.
func (n *node) tearJournal(disk *vfs.MemFS) error {
	if err := n.store.Sync(); err != nil {
		return err
	}
	segments, err := n.fs.List(journalDir)
	if err != nil {
		return err
	}
	slices.Sort(segments)
	for i, name := range segments {
		path := disk.PathJoin(journalDir, name)
		synced := 0
		if info, err := disk.Stat(path); err == nil {
			synced = int(info.Size())
		} else if !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		data, err := readFile(n.fs, path)
		if err != nil {
			return err
		}
		if len(data) == synced {
			continue
		}
		// The journal syncs each segment before it creates the next, so only one can be torn.
		if i == len(segments)-1 || chance(n.sim.tearRand, 0.5) {
			header := 0
			if n.storeKeys() != nil {
				header = encfs.HeaderBytes // it is synced before the first record
			}
			torn := n.tear(data[header:], max(synced-header, 0))
			return writeSynced(disk, path, data[:header+len(torn)])
		}
		if err := writeSynced(disk, path, data); err != nil {
			return err
		}
	}
	return nil
}

// tear truncates the unsynced part of data, and zeroes some of its sectors, because a disk may
// write them in any order.
func (n *node) tear(data []byte, synced int) []byte {
	s := n.sim
	end := synced + s.tearRand.IntN(len(data)-synced)
	s.count("writes_torn")
	s.loop.tracef("%s keeps %d of %d unsynced bytes", n.id, end-synced, len(data)-synced)
	for at := synced - synced%sectorBytes; at+sectorBytes < end; at += sectorBytes {
		if chance(s.tearRand, 0.2) {
			s.count("sectors_lost")
			clear(data[max(at, synced) : at+sectorBytes])
		}
	}
	return data[:end]
}

func readFile(disk vfs.FS, path string) ([]byte, error) {
	f, err := disk.Open(path)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(f)
	return data, errors.Join(err, f.Close())
}

func writeSynced(disk vfs.FS, path string, data []byte) error {
	f, err := disk.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	dir, err := disk.OpenDir(disk.PathDir(path))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

func (n *node) die(disk *vfs.MemFS) {
	n.alive, n.crashIn = false, 0
	n.incarnation++
	n.closeTable()
	closeStore(n.store)
	n.fs, n.store, n.host, n.table, n.driver = disk, nil, nil, nil, nil
	n.support = nil
	if n.resolver != nil {
		n.resolver.dead, n.resolver = true, nil
	}
	n.sim.lostNode(n.id)
}

// closeTable closes the table and adds its statistics to the counters.
func (n *node) closeTable() {
	if n.table == nil {
		return
	}
	n.table.WaitRowCache()
	n.table.Close()
	if counts := n.table.Counters(); n.sim.dormancy.on {
		n.sim.counters["loads"] += int(counts.Loads)
		n.sim.counters["unloads"] += int(counts.Unloads)
		n.sim.counters["dormant_reads"] += int(counts.DormantReads)
	}
	n.sim.counters["load_splits"] += int(n.table.LoadSplits())
	n.sim.counters["reads_of_hot_rows"] += int(n.table.RowCache().Hits)
}

// closeStore releases a dead process's store. It ignores Pebble's panic about iterators that the
// power cut left open.
func closeStore(s *store.Store) {
	defer func() { _ = recover() }()
	_ = s.Close()
}
