package process

import (
	"fmt"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"
)

// The documentation pages that these tests read. Commands from the manual are run verbatim.
const (
	manual = "../../docs/operate/operations.md"
)

// section returns the text under a heading of a page.
func section(t *testing.T, page, heading string) string {
	t.Helper()
	data, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	_, text, found := strings.Cut(string(data), "\n## "+heading+"\n")
	if !found {
		t.Fatalf("%s has no section %q", page, heading)
	}
	text, _, _ = strings.Cut(text, "\n## ")
	return text
}

// commands returns the fenced blocks in a section of the manual, with its addresses replaced by
// those of the test network.
func commands(t *testing.T, n *network, heading string) []string {
	t.Helper()
	return commandsOn(t, manual, n, heading)
}

// commandsOn is like commands, for any page.
func commandsOn(t *testing.T, page string, n *network, heading string) []string {
	t.Helper()
	var blocks []string
	for i, part := range strings.Split(section(t, page, heading), "```\n") {
		if i%2 == 1 {
			blocks = append(blocks, strings.ReplaceAll(part, "10.0.0.", n.prefix+"."))
		}
	}
	return blocks
}

// line returns the first line of a block that has the given prefix.
func line(t *testing.T, block, begin string) string {
	t.Helper()
	for l := range strings.SplitSeq(block, "\n") {
		if strings.HasPrefix(l, begin) {
			return l
		}
	}
	t.Fatalf("no line begins with %q in\n%s", begin, block)
	return ""
}

// joining returns the commands that join a machine's node to the cluster with an invitation token.
func joining(t *testing.T, n *network, block string, m *machine, invitation string) string {
	t.Helper()
	token := regexp.MustCompile(`--join-token (\S+)`).FindStringSubmatch(invitation)
	if token == nil {
		t.Fatalf("there is no token in %q", invitation)
	}
	return strings.NewReplacer("=TOKEN", "="+token[1], n.address(2, "", ""), m.address).Replace(block)
}

// live returns a command that waits until a node is live.
func live(node int) string {
	return fmt.Sprintf("until flotilla nodes ls | grep -q '^n%d .*live'; do sleep 0.1; done", node)
}

// The manual's commands alone turn three bare machines into a secure cluster and replace a lost
// machine. Callers without a certificate are rejected.
func TestTheManualSetsUpASecureCluster(t *testing.T) {
	long(t)
	n := newNetwork(t, 4)
	pack := debianPackage(t)
	setUp := commands(t, n, "Three machines")
	if len(setUp) != 4 {
		t.Fatalf("the manual sets a cluster up in %d blocks; this test expects 4", len(setUp))
	}
	install, first, next, check := setUp[0], setUp[1], setUp[2], setUp[3]
	var machines []*machine
	for i := range 4 {
		m := newMachine(t, n, i+1, pack)
		m.run(install)
		m.run("echo FLOTILLA_ETCD=" + m.address + ":2379 >>/etc/flotilla/node.env")
		m.run("echo FLOTILLA_API=" + m.address + ":" + apiPort + " >>/etc/flotilla/node.env")
		machines = append(machines, m)
	}
	admin := machines[0]
	invitation := admin.run(first)
	for i, m := range machines[1:3] {
		m.run(joining(t, n, next, m, invitation))
		admin.run(live(i + 2)) // ensures that machine 3 becomes n3
	}
	admin.run(check)
	admin.run("flotilla kv put hello world")
	for _, m := range machines[:3] {
		rejectsAnonymous(t, n, m)
		hasMetrics(t, n, m)
	}

	daily := strings.Join(commands(t, n, "Add, stop and remove nodes"), "")
	admin.run(line(t, daily, "flotilla nodes drain"))
	admin.run(line(t, daily, "flotilla nodes undrain"))
	renewCertificate(t, n, admin, machines[1])

	machines[2].powerOff()
	invitation = admin.run(line(t, daily, "flotilla nodes invite"))
	machines[3].run(joining(t, n, next, machines[3], invitation))
	admin.run(live(4))
	for _, block := range commands(t, n, "Replace a node") {
		admin.run(block)
	}
	rejectsAnonymous(t, n, machines[3])
	for _, block := range commands(t, n, "Restart and upgrade") {
		admin.run(block)
	}
	if value := admin.run("flotilla kv get hello"); value != "world\n" {
		t.Errorf("after the node was replaced, the key reads as %q", value)
	}
	machines[3].run(upgradeAndRemove)
}

// renewCertificate runs the manual's commands for renewing another machine's certificate. The
// machines have no ssh, so the test emulates scp.
func renewCertificate(t *testing.T, n *network, admin, other *machine) {
	t.Helper()
	const own = "/var/lib/flotilla/certs/node.crt"
	before := other.run("cat " + own)
	place := func(name string) (*machine, string) {
		if file, there := strings.CutPrefix(name, other.address+":"); there {
			return other, file
		}
		return admin, name
	}
	for command := range strings.Lines(commands(t, n, "Certificates")[0]) {
		words := strings.Fields(command)
		if words[0] != "scp" {
			admin.run(command)
			continue
		}
		to, dir := place(words[len(words)-1])
		for _, name := range words[1 : len(words)-1] {
			from, file := place(name)
			to.run(fmt.Sprintf("cat >%s <<'FILE'\n%sFILE", dir+path.Base(file), from.run("cat "+file)))
		}
	}
	if other.run("cat "+own) == before {
		t.Error("the certificate was not renewed")
	}
	admin.run("flotilla health --wait 60s")
}

// upgradeAndRemove is a script that fails if a package upgrade disturbs a running node or its
// settings, or if removing the package deletes data.
const upgradeAndRemove = `node=$(</run/flotilla-node.pid)
if command -v systemd-analyze; then
  systemd-analyze verify --man=no /usr/lib/systemd/system/flotilla-node.service
fi
dpkg --install flotilla-*.deb
kill -0 $node
grep FLOTILLA_LISTEN /etc/flotilla/node.env
test "$(stat -c %a /etc/flotilla/*.env | xargs)" = "600 600 600"
dpkg --purge flotilla
test ! -e /etc/flotilla
if kill -0 $node; then exit 1; fi
ls /var/lib/flotilla/certs/node.key /var/lib/flotilla/data/journal
id flotilla`
