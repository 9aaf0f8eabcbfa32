package process

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// guest is an emulated machine with a real kernel and systemd. test/vm/vm describes it.
type guest struct {
	t     *testing.T
	dir   string
	began time.Time
}

// guestNetwork has the addresses of the guest's machines, which are those of the manual.
func guestNetwork() *network { return &network{prefix: "10.0.0"} }

func vmTools() []string {
	return []string{"debootstrap", "qemu-system-x86_64", "qemu-img", "mkfs.ext4"}
}

// newGuest builds the base image if necessary, and returns a guest that has not booted.
func newGuest(t *testing.T) *guest {
	if os.Geteuid() != 0 || *vmImage == "" {
		t.Fatal("the guest needs root, and -shipped.vm")
	}
	g := &guest{t: t, dir: t.TempDir(), began: time.Now()}
	t.Cleanup(func() { g.vm("cut") })
	g.vm("build")
	g.vm("new")
	return g
}

func (g *guest) command(args ...string) *exec.Cmd {
	cmd := exec.Command("../vm/vm", args...)
	cmd.Env = append(cmd.Environ(), "VM_IMAGE="+*vmImage, "VM_DIR="+g.dir, fmt.Sprint("VM_OWNER=", os.Getpid()))
	return cmd
}

func (g *guest) vm(args ...string) {
	g.t.Helper()
	if out, err := g.command(args...).CombinedOutput(); err != nil {
		g.t.Fatalf("vm %v: %v\n%s", args, err, out)
	}
}

// script returns a command that runs a script on a machine, and stops at its first failure.
func (g *guest) script(machine int, script string) *exec.Cmd {
	cmd := g.command("run")
	cmd.Stdin = strings.NewReader(fmt.Sprintf("cat >script <<'SCRIPT'\n%s\nSCRIPT\non %d bash -e script",
		strings.TrimSpace(script), machine))
	return cmd
}

// on returns the output of a script, which must succeed.
func (g *guest) on(machine int, script string) string {
	g.t.Helper()
	g.t.Logf("%4.0f s 10.0.0.%d# %s", time.Since(g.began).Seconds(), machine,
		strings.ReplaceAll(strings.TrimSpace(script), "\n", "\n    "))
	out, err := g.script(machine, script).CombinedOutput()
	if err != nil {
		log, _ := g.script(machine, "journalctl -n 40").CombinedOutput()
		g.t.Fatalf("%v\n%s\n%s", err, out, log)
	}
	return string(out)
}

// retrying returns a command that repeats a condition for up to five minutes of the guest's time.
func retrying(condition string) string {
	return fmt.Sprintf("SECONDS=0; until %s; do ((SECONDS < 300)); sleep 3; done", condition)
}
