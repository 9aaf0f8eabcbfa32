package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// onSmallDisks gives each node its own small file system, or skips the test if that is not
// possible.
func onSmallDisks(t *testing.T, c *cluster, size string) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: small file systems need root")
	}
	for _, p := range c.Nodes {
		dir := filepath.Dir(p.Data)
		if err := mountTmpfs(dir, size); err != nil {
			t.Skipf("SKIPPED: no file system can be mounted here: %v", err)
		}
		t.Cleanup(func() {
			if err := detachMount(dir); err != nil {
				t.Error(err)
			}
		})
		p.LogPath = filepath.Join(t.TempDir(), "log") // the log must stay writable when the disk is full
	}
}

// zeros is an endless reader of zero bytes.
type zeros struct{}

func (zeros) Read(b []byte) (int, error) { clear(b); return len(b), nil }

// fillDisk fills a node's file system, and keeps writing until no more space is freed.
func fillDisk(p *process) {
	p.T.Helper()
	f, err := os.OpenFile(fillerPath(p), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		p.T.Fatal(err)
	}
	defer func() { _ = f.Close() }()
	if _, err := io.Copy(f, zeros{}); !errors.Is(err, syscall.ENOSPC) {
		p.T.Fatalf("fill the disk of node %d: %v", p.ID, err)
	}
}

func fillerPath(p *process) string { return filepath.Join(filepath.Dir(p.Data), "filler") }

func isAlive(p *process) bool {
	return p.Cmd.Process.Signal(syscall.Signal(0)) == nil && !isZombie(p)
}

// isZombie reports whether the process has exited but has not been reaped.
func isZombie(p *process) bool {
	stat, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(p.Cmd.Process.Pid), "stat"))
	return err != nil || strings.Contains(string(stat), ") Z ")
}

// Other processes fill the nodes' disks to the last byte. The nodes must stay alive, be able to
// restart, and not spin on failing flushes.
func TestNodesSurviveDisksFilledByOtherProcesses(t *testing.T) {
	long(t)
	c := newCluster(t, 3, "--reserve", "64MiB")
	onSmallDisks(t, c, "700m")
	c.StartAll()
	f := &fillers{t: t, c: c, cl: c.Open(), results: map[string]error{}}
	for count := 1; count <= len(c.Nodes); count++ {
		f.fill(c.Nodes[len(c.Nodes)-count:])
	}
}

// fillers fills the nodes' disks and tracks the writes made meanwhile.
type fillers struct {
	t       *testing.T
	c       *cluster
	cl      *client.Client
	results map[string]error // of each key's only put
}

// put writes a new key and records the result.
func (f *fillers) put(timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(f.t.Context(), timeout)
	defer cancel()
	key := fmt.Sprint("k", len(f.results))
	_, err := f.cl.Put(ctx, []byte(key), []byte("v"))
	f.results[key] = err
	return err
}

// total returns the sum of a metric over all nodes.
func (f *fillers) total(metric string) (sum float64) {
	f.t.Helper()
	for _, p := range f.c.Nodes {
		value, err := p.Metric(metric)
		if err != nil {
			f.t.Fatal(err)
		}
		sum += value
	}
	return sum
}

// putWithoutLeaders returns the result of a put during which no range had a leader.
//
// A node reports a full disk as soon as any of its writes waits. It may still have space in its
// journal, and it supports its leaders until its clock reaches the durable bound. A leader can
// therefore accept a write that it cannot commit, whose outcome is unknown. Leaders also return
// whenever a node frees some space.
func (f *fillers) putWithoutLeaders(full []*process) error {
	f.t.Helper()
	for end := time.Now().Add(90 * time.Second); time.Now().Before(end); {
		for _, p := range full {
			fillDisk(p)
		}
		won, leaders := f.total("flotilla_elections_won_total"), f.total("flotilla_leaders")
		err := f.put(5 * time.Second)
		if leaders == 0 && f.total("flotilla_elections_won_total") == won {
			return err
		}
	}
	f.t.Fatalf("ranges still have leaders although %d disks are full", len(full))
	return nil
}

// wantResultsHold checks that acknowledged writes are present, and that refused writes are absent.
func (f *fillers) wantResultsHold() {
	f.t.Helper()
	for key, put := range f.results {
		_, err := f.cl.Get(f.t.Context(), []byte(key))
		switch {
		case put != nil && !errors.Is(put, client.ErrUnavailable) &&
			(!errors.Is(put, client.ErrUnknownOutcome) || errors.Is(put, client.ErrInternal)):
			f.t.Errorf("a full disk does not explain this error: %v", put)
		case put == nil && err != nil:
			f.t.Errorf("an acknowledged write is lost: %v", err)
		case errors.Is(put, client.ErrUnavailable) && !errors.Is(err, client.ErrNotFound):
			f.t.Errorf("%v, but a get returns error %v instead of ErrNotFound", put, err)
		}
	}
}

// fill fills some nodes' disks, checks how the nodes behave, and frees the space again.
func (f *fillers) fill(full []*process) {
	t := f.t
	t.Helper()
	if err := f.put(20 * time.Second); err != nil {
		t.Fatal(err)
	}
	// Whenever the nodes release reserved space, fill that too.
	said, want := "", len(full)
	for end := time.Now().Add(90 * time.Second); time.Now().Before(end); {
		for _, p := range full {
			fillDisk(p)
		}
		_ = f.put(time.Second)
		said = f.c.Flotilla("health").Stderr
		if strings.Count(said, "writes nothing, its disk is full") == want {
			break
		}
	}
	if strings.Count(said, "writes nothing, its disk is full") != want {
		t.Errorf("health does not name %d full disks: %s", want, said)
	}
	if 2*want < len(f.c.Nodes) {
		if err := f.put(5 * time.Second); err != nil {
			t.Errorf("with %d of %d disks full: %v", want, len(f.c.Nodes), err)
		}
	} else if err := f.putWithoutLeaders(full); !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("a write to %d full disks: %v", want, err)
	}
	full[0].Kill()
	full[0].Start()
	time.Sleep(3 * time.Second)
	f.wantAlive()
	for _, p := range full {
		if err := os.Remove(fillerPath(p)); err != nil {
			t.Fatal(err)
		}
	}
	f.c.AwaitHealthy(90 * time.Second)
	err := f.put(20 * time.Second)
	for tries := 0; errors.Is(err, client.ErrReadOnly) && tries < 20; tries++ {
		time.Sleep(time.Second) // a node checks its free space every few seconds
		err = f.put(20 * time.Second)
	}
	if err != nil {
		t.Errorf("a write after space was freed: %v", err)
	}
	f.wantResultsHold()
	f.wantAlive()
}

func (f *fillers) wantAlive() {
	f.t.Helper()
	for _, p := range f.c.Nodes {
		if !isAlive(p) {
			f.t.Errorf("node %d has exited", p.ID)
		}
		if log, _ := os.ReadFile(p.LogPath); strings.Contains(string(log), "background error") {
			f.t.Errorf("node %d had failed flushes", p.ID)
		}
	}
}

// A cluster that has filled its own disks rejects new data, reports which nodes are full, and
// accepts data again after deletions.
func TestAClusterThatFilledItsDisksIsEmptiedByDeleting(t *testing.T) {
	long(t)
	c := newCluster(t, 3, "--reserve", "64MiB", "--gc-window", "1s")
	onSmallDisks(t, c, "600m")
	c.StartAll()
	var lines strings.Builder
	value := strings.Repeat("0123456789abcdef", 64)
	for i := range 1000 {
		lines.WriteString("big/" + strconv.Itoa(i) + "\t" + value + "\n")
	}
	if r := c.FlotillaInput(lines.String(), "kv", "import"); r.Code != 0 {
		t.Fatalf("import: %s", r.Stderr)
	}
	for _, p := range c.Nodes[:2] {
		// free space drops below the reserve, but stays above the emergency threshold
		var fs syscall.Statfs_t
		if err := syscall.Statfs(filepath.Dir(p.Data), &fs); err != nil {
			t.Fatal(err)
		}
		free := int64(fs.Bavail) * int64(fs.Bsize)
		f, err := os.Create(fillerPath(p))
		if err == nil {
			_, err = io.CopyN(f, zeros{}, free-(50<<20))
			err = errors.Join(err, f.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	var r result
	for range 60 {
		if r = c.Flotilla("kv", "put", "new", "v", "--timeout", "2s"); r.Code != 0 {
			break
		}
		time.Sleep(500 * time.Millisecond)
	}
	for _, part := range []string{"read-only", "n1", "n2", "elete"} {
		if !strings.Contains(r.Stderr, part) {
			t.Errorf("a put on full disks (exit %d) does not contain %q: %s", r.Code, part, r.Stderr)
		}
	}
	if r = c.Flotilla("kv", "get", "big/1"); r.Code != 0 {
		t.Errorf("reads fail on full disks: %s", r.Stderr)
	}
	if r = c.Flotilla("kv", "del", "--prefix", "big/"); r.Code != 0 {
		t.Errorf("deletes fail on full disks: %s", r.Stderr)
	}
	for _, p := range c.Nodes[:2] {
		if err := os.Remove(fillerPath(p)); err != nil {
			t.Fatal(err)
		}
	}
	for range 120 {
		if r = c.Flotilla("kv", "put", "new", "v", "--timeout", "2s"); r.Code == 0 {
			break
		}
		time.Sleep(500 * time.Millisecond)
	}
	if r.Code != 0 {
		t.Errorf("writes did not resume after space was freed: %s", r.Stderr)
	}
}
