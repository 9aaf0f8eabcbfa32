package multiraft

import (
	"bytes"
	"io"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// corruptEntry flips a bit of the entry with a payload in the journal, and empties the entry cache.
func (m *machine) corruptEntry(payload string) {
	t, fs := m.n.c.t, m.n.fs
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	names, err := fs.List("data/journal")
	check(err)
	f, err := fs.OpenReadWrite("data/journal/"+slices.Max(names), vfs.WriteCategoryUnspecified)
	check(err)
	data, err := io.ReadAll(f)
	check(err)
	at := bytes.Index(data, []byte(payload))
	_, err = f.WriteAt([]byte{data[at] ^ 1}, int64(at))
	check(err)
	check(f.Close())
	m.g.log.Close()
}

func TestAFollowerGetsASnapshotInsteadOfACorruptEntry(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.bootstrap(1, 1, 2, 3)
	leader := c.elect(1, 1)
	c.nodes[3].crash()
	leader.put("rotten entry")
	leader.corruptEntry("rotten entry")
	c.nodes[3].restart()
	c.tick(10)

	c.agree(1, 1, 2, 3)
	if !leader.status().IsLeader || c.nodes[3].machines[1].restored != 1 {
		t.Errorf("leader: %+v; snapshots: %d", leader.status(), c.nodes[3].machines[1].restored)
	}
	if faults := c.nodes[1].store.Faults(); len(faults) != 1 {
		t.Errorf("faults: %v", faults)
	}
}

func TestAReplicaHaltsAtACorruptEntryThatItMustApply(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.bootstrap(1, 1, 2, 3)
	leader, sick := c.elect(1, 1), c.nodes[3].machines[1]
	c.agree(1, 1, 2, 3)
	applied := sick.index
	leader.put("rotten entry") // followers learn of the commit with the next tick
	sick.corruptEntry("rotten entry")
	c.tick(2)

	if !sick.status().Halted || sick.index != applied {
		t.Errorf("the replica applied up to %d, want a halt at %d: %+v", sick.index, applied, sick.status())
	}
	leader.put("the others go on")
	c.agree(1, 1, 2)
}
