package process

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// disk is a file-backed ext4 file system that can simulate a power failure.
type disk struct {
	t           *testing.T
	image, path string
}

// onDisks gives each node its own disk, or skips the test if that is not possible.
func onDisks(t *testing.T, c *cluster) (disks []*disk) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: simulating a power failure needs root")
	}
	for _, p := range c.Nodes {
		d := &disk{t: t, image: filepath.Join(t.TempDir(), "image"), path: filepath.Dir(p.Data)}
		if err := os.WriteFile(d.image, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Truncate(d.image, 2<<30); err != nil {
			t.Fatal(err)
		}
		if out, err := exec.Command("mkfs.ext4", "-q", "-F", d.image).CombinedOutput(); err != nil {
			t.Skipf("SKIPPED: no ext4 here: %v %s", err, out)
		}
		if out, err := d.mount(); err != nil {
			t.Skipf("SKIPPED: no file system can be mounted here: %v %s", err, out)
		}
		t.Cleanup(func() { d.unmount() })
		p.LogPath = filepath.Join(t.TempDir(), "log")
		disks = append(disks, d)
	}
	return disks
}

func (d *disk) mount() ([]byte, error) {
	return exec.Command("mount", "-o", "loop", d.image, d.path).CombinedOutput()
}

func (d *disk) unmount() {
	d.t.Helper()
	var out []byte
	for range 100 { // a process's files are released shortly after it exits
		var err error
		if out, err = exec.Command("umount", d.path).CombinedOutput(); err == nil {
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
	d.t.Errorf("unmount %s: %s", d.path, out)
}

// cut stops all writes immediately. Unsynced data is gone after the next mount.
func (d *disk) cut() {
	const shutdown, withoutJournal = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH
	f, err := os.Open(d.path)
	if err == nil {
		err = unix.IoctlSetPointerInt(int(f.Fd()), shutdown, withoutJournal)
		_ = f.Close()
	}
	if err != nil {
		d.t.Fatalf("cut the power of %s: %v", d.path, err)
	}
}

// restart mounts the disk again after a cut.
//
// It mounts a copy of the image. A mount namespace that another test has created meanwhile keeps the
// stopped file system alive, and mounting the same file would return that one: all writes would fail.
func (d *disk) restart() {
	d.t.Helper()
	d.unmount()
	copied := d.image + ".copy"
	if out, err := exec.Command("cp", "--sparse=always", d.image, copied).CombinedOutput(); err != nil {
		d.t.Fatalf("copy %s: %v %s", d.image, err, out)
	}
	if err := os.Rename(copied, d.image); err != nil {
		d.t.Fatal(err)
	}
	if out, err := d.mount(); err != nil {
		d.t.Fatalf("mount %s: %v %s", d.image, err, out)
	}
}

// cutPower cuts the power of all nodes, starts them again, and waits until the cluster is healthy.
func cutPower(c *cluster, disks []*disk) {
	// Pause the nodes first. A sync in progress during the cut may report success although its
	// data is lost (71 of 1,200 cuts on Linux 6.18); in a real power failure no process
	// survives to see that result.
	testcluster.Pause(c.Nodes...)
	for _, d := range disks {
		d.cut()
	}
	for _, p := range c.Nodes {
		p.Kill()
	}
	for _, d := range disks {
		d.restart()
	}
	for _, p := range c.Nodes {
		p.Start()
	}
	c.AwaitHealthy(90 * time.Second)
}

// All nodes lose power almost simultaneously while clients write. After each failure the cluster
// must recover without intervention and keep every acknowledged write.
func TestClusterRecoversFromAPowerFailureUnattended(t *testing.T) {
	quick(t)
	c := newCluster(t, 3)
	disks := onDisks(t, c)
	c.StartAll()
	cl := c.Open()
	w := startWriters(c, cl, 8)
	for range 2 {
		time.Sleep(time.Second)
		cutPower(c, disks)
		before := w.count()
		for end := time.Now().Add(30 * time.Second); w.count() == before; {
			if time.Now().After(end) {
				t.Fatal("no write succeeded after the power cut")
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	w.verify(t, cl)
}

// Parallel tests create mount namespaces, for example with every "ip netns exec".
func TestADiskRestartsWhileAnotherNamespaceHasItMounted(t *testing.T) {
	quick(t)
	d := onDisks(t, newCluster(t, 1))[0]
	other := &process{T: t, LogPath: filepath.Join(t.TempDir(), "log"), Executable: "unshare"}
	other.Flags = []string{"--mount", "sh", "-c", "echo unshared && exec sleep infinity"}
	other.Start()
	t.Cleanup(other.Kill)
	other.AwaitLog("unshared", wait.Timeout)
	d.cut()
	d.restart()
	if err := os.WriteFile(filepath.Join(d.path, "file"), nil, 0o600); err != nil {
		t.Error(err)
	}
}
