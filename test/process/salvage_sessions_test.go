package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/rpc"
)

// The chosen survivor has missed a lock and a plain write, and the sessions have a range of their
// own. Importing the salvaged data must bring back the write, and leave the lock free.
func TestALockIsNotSalvagedAsPermanentAfterSessionsSplit(t *testing.T) {
	long(t)
	c := startCluster(t, 5, "--replication", "5", "--range-size", "64KiB")
	c.until(90*time.Second, replicated(5))
	ctx, n1, n2 := t.Context(), c.process(1), c.process(2)
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	conn, err := rpc.Dial(n2.Listen)
	check(err)
	defer conn.Close() //nolint:errcheck // only read
	copies := adminpb.NewCopiesClient(conn)
	cl := c.Open(n2.Listen)
	session, err := cl.NewSession(ctx, 5*time.Minute)
	check(err)
	for i := range 80 {
		_, err := recipes.NewMutex(cl, fmt.Appendf(nil, "long/%01000d", i)).Lock(ctx, session)
		check(err)
	}
	// caughtUp waits until the sessions have left r1, and the replicas of each range are equal. No
	// split may be due, because a replica that has missed one cannot be chosen.
	caughtUp := func() {
		c.poll("the sessions to split from r1, and all replicas to catch up", func() error {
			reply, err := copies.Copies(ctx, &adminpb.CopiesRequest{Start: []byte{0}, End: []byte{0xff}})
			applied := map[uint64]uint64{}
			for _, x := range reply.GetCopies() {
				d, index := x.GetRange().GetDescriptor_(), x.GetReplica().GetApplied()
				other, seen := applied[d.GetRangeId()]
				stats := x.GetRange().GetStats()
				if seen && other != index || stats.GetKeyBytes()+stats.GetValueBytes() > 64<<10 ||
					d.GetRangeId() == 1 && d.Holds([]byte{kv.SessionPrefix}) {
					return fmt.Errorf("waiting for r%d on n%d", d.GetRangeId(), x.GetNodeId())
				}
				applied[d.GetRangeId()] = index
			}
			return err
		})
	}
	c.wantCode(0, "placement", "pause") // no merges
	caughtUp()
	n1.Kill()
	_, err = recipes.NewMutex(cl, []byte("held")).Lock(ctx, session)
	check(err)
	c.wantCode(0, "kv", "put", "k", "new")
	c.wantCode(0, "kv", "scan") // waits until the lock's transaction is resolved
	caughtUp()
	for id := uint64(3); id <= 5; id++ {
		c.process(id).Kill()
	}
	n2.Kill() // as a leader, it would send n1 the missed writes
	n2.Start()
	n1.Start()
	c.awaitOutput("ranges diverged r2", "n1    waiting")
	c.awaitOutput("ranges diverged r2", "n2    waiting")

	dir := t.TempDir()
	c.wantCode(0, "ranges", "recover", "--all", "--keep", "n1", "--gone", "n3,n4,n5", "--save", dir)
	files, err := os.ReadDir(dir)
	check(err)
	var ephemeral strings.Builder
	for _, f := range files {
		switch path := filepath.Join(dir, f.Name()); filepath.Ext(path) {
		case ".jsonl":
			c.wantCode(0, "kv", "import", "--format", "jsonl", path)
		case ".ephemeral":
			saved, err := os.ReadFile(path)
			check(err)
			ephemeral.Write(saved)
		}
	}
	wantWords(t, ephemeral.String(), "held/line")
	wantWords(t, c.wantCode(0, "kv", "get", "k"), "new")
	cl = c.Open(n1.Listen)
	session, err = cl.NewSession(ctx, time.Minute)
	check(err)
	_, err = recipes.NewMutex(cl, []byte("held")).TryLock(ctx, session)
	check(err)
}
