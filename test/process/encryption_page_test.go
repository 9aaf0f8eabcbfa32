package process

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// fakeSystemdCreds stands in for systemd-creds, which needs root and the machine's secret or TPM.
// Like the real one, it reads all its input before it replaces the output.
const fakeSystemdCreds = `systemd-creds() {
  case $1 in
    encrypt) base64 "$2" >"$3.new" && mv "$3.new" "$3" ;;
    decrypt) base64 -d "$2" ;;
    *) return 1 ;;
  esac
}
`

// keyedHost runs the manual's commands for one node, with its absolute paths moved below root. It
// stands in for systemd.
type keyedHost struct {
	t    *testing.T
	c    *cluster
	node *process
	root string
}

func newKeyedHost(t *testing.T, c *cluster) *keyedHost {
	h := &keyedHost{t: t, c: c, node: c.Add(repairFlags), root: t.TempDir()}
	for _, dir := range []string{"/run", "/etc/flotilla", "/usr/share/flotilla"} {
		noError(t, os.MkdirAll(h.root+dir, 0o700))
	}
	noError(t, os.WriteFile(h.root+"/usr/share/flotilla/store-key.conf",
		[]byte(textOf(t, "../../deploy/store-key.conf")), 0o600))
	return h
}

// run runs a block of commands, and returns their output.
func (h *keyedHost) run(block string) (output string) {
	h.t.Helper()
	for line := range strings.Lines(block) {
		switch line = strings.TrimSpace(line); line {
		case "systemctl daemon-reload":
		case "systemctl restart flotilla-node":
			noError(h.t, h.node.Stop())
			h.start()
		default:
			line = strings.NewReplacer(" /", " "+h.root+"/", "--wait 10m", "--wait 100s").Replace(line)
			r := testcluster.Run(h.t, "", "env",
				"PATH="+filepath.Dir(h.c.Binary("flotilla"))+":"+os.Getenv("PATH"),
				"FLOTILLA_ENDPOINTS="+strings.Join(h.c.Endpoints(), ","),
				"bash", "-e", "-o", "pipefail", "-c", fakeSystemdCreds+line)
			if r.Code != 0 {
				h.t.Fatalf("%s: exit code %d:\n%s%s", line, r.Code, r.Stdout, r.Stderr)
			}
			output += r.Stdout + r.Stderr
		}
	}
	return output
}

// start starts the node with the credential and the variable of the installed drop-in.
func (h *keyedHost) start() {
	h.t.Helper()
	dropIn := textOf(h.t, h.root+"/etc/systemd/system/flotilla-node.service.d/store-key.conf")
	m := regexp.MustCompile(`\nLoadCredentialEncrypted=(.+):(.+)\nEnvironment=(.+)`).
		FindStringSubmatch(dropIn)
	if m == nil {
		h.t.Fatalf("the drop-in loads no credential:\n%s", dropIn)
	}
	name, source, variable, dir := m[1], m[2], m[3], h.t.TempDir()
	keys := h.run("systemd-creds decrypt " + source)
	noError(h.t, os.WriteFile(filepath.Join(dir, name), []byte(keys), 0o400))
	h.node.Env = []string{strings.ReplaceAll(variable, "%d", dir)}
	h.node.Start()
}

// awaitKey waits until the metric and the status show a key for the node.
func (h *keyedHost) awaitKey(id string) {
	h.t.Helper()
	awaitKeyMetric(h.t, h.node, id)
	row := regexp.MustCompile(fmt.Sprintf(`(?m)^ *n%d .* %s$`, h.node.ID, id))
	h.c.poll("the status to show the key "+id, func() error {
		if r := h.c.Flotilla("status"); !row.MatchString(r.Stdout) {
			return fmt.Errorf("exit code %d:\n%s%s", r.Code, r.Stdout, r.Stderr)
		}
		return nil
	})
	wantWords(h.t, h.c.wantCode(0, "status", "-o", "json"), `"store_key_id"`, id)
}

func TestTheManualEncryptsAClusterAndRotatesItsKeysUnderLoad(t *testing.T) {
	long(t)
	blocks := commandsOn(t, "../../docs/operate/security.md", &network{}, "Encryption at rest")
	if len(blocks) != 3 {
		t.Fatalf("the manual has %d blocks; this test expects 3", len(blocks))
	}
	setUp, rotate, removeOldKey := blocks[0], blocks[1], blocks[2]
	c := startCluster(t, 3, repairFlags)
	cl := c.Open()
	w := startBackgroundWriters(c, cl, 2)
	w.awaitProgress(t, 20, wait.Timeout)

	// The first node goes last, because the new ones join through it.
	var hosts []*keyedHost
	for _, old := range []*process{c.Nodes[2], c.Nodes[1], c.Nodes[0]} {
		awaitKeyMetric(t, old, "")
		h := newKeyedHost(t, c)
		hosts = append(hosts, h)
		id := createdKeyID(t, h.run(setUp))
		h.start()
		h.node.AwaitJoined()
		h.awaitKey(id)
		c.awaitOutput("status -o json", `"unencrypted"`)
		c.eventually("nodes", "decommission", fmt.Sprint("n", old.ID))
		old.AwaitExit(wait.Timeout)
		c.wantCode(0, "health", "--wait", wait.Timeout.String())
		w.awaitProgress(t, 20, wait.Timeout)
	}
	c.Nodes = c.Nodes[3:]
	if status := c.wantCode(0, "status", "-o", "json"); strings.Contains(status, `"unencrypted"`) {
		t.Errorf("all nodes are encrypted, but the status is %s", status)
	}

	for _, h := range hosts {
		id := createdKeyID(t, h.run(rotate))
		h.awaitKey(id)
		h.run(removeOldKey)
		h.run("systemctl restart flotilla-node\nflotilla health --wait 10m --rollout")
		h.awaitKey(id)
		w.awaitProgress(t, 20, wait.Timeout)
	}
	if failed := w.fails.Load(); failed != 0 {
		t.Errorf("%d writes failed", failed)
	}
	w.verify(t, cl)
}
