package process

import (
	"fmt"
	"strings"
	"testing"
)

// site is a set of machines that are set up as the manual says: from the package, and with TLS.
type site struct {
	t        *testing.T
	network  *network
	pack     string
	setUp    []string // the manual's blocks: install, start the first node, join, check
	machines int
}

const (
	agentHome = "/var/lib/flotilla-backup"
	nodeCerts = "/var/lib/flotilla/certs"
)

func (s *site) newMachine() *machine {
	s.machines++
	m := newMachine(s.t, s.network, s.machines, s.pack)
	m.run(s.setUp[0])
	m.run(fmt.Sprintf("export FLOTILLA_BACKUP=%s/first FLOTILLA_BACKUP_KEY=%[1]s/backup.key", agentHome))
	return m
}

// withFirst returns a block of the manual, with m in the place of its first machine.
func (s *site) withFirst(m *machine, block string) string {
	return strings.ReplaceAll(block, s.network.address(1, "", ""), m.address)
}

// join adds a machine, and waits until its node is live.
func (s *site) join(via *machine, invitation string, id int) *machine {
	m := s.newMachine()
	m.run(s.withFirst(via, joining(s.t, s.network, s.setUp[2], m, invitation)))
	via.run(live(id))
	return m
}

func (s *site) runbook(m *machine, heading string, examples ...string) *runbook {
	r := &runbook{t: s.t, machine: m, examples: examples}
	r.read(heading)
	return r
}

// send copies files to a directory of another machine, where existing files keep their owner.
func (m *machine) send(dir, names string, to *machine, toDir string) {
	m.t.Helper()
	archive := m.run(fmt.Sprintf("tar -C %s -cz %s | base64", dir, names))
	script := fmt.Sprintf("d=$(mktemp -d)\nbase64 -d <<'END' | tar -C $d -xz\n%sEND\nmkdir -p %s\ncp -r $d/* %[2]s", archive, toDir)
	if out, err := to.try(script); err != nil {
		m.t.Fatalf("copy %s: %v\n%s", names, err, out)
	}
}

// configureAgent follows the comments in backup.env. ca is the machine with ca.key.
func (m *machine) configureAgent(ca *machine, backup string) {
	ca.run("flotilla cert client --out agent/certs backup")
	ca.send("agent", "certs", m, agentHome)
	m.run("flotilla access grant backup admin --all")
	m.run(fmt.Sprintf(`chown -R flotilla-backup: %s
printf '%%s\n' FLOTILLA_ENDPOINTS=%s:7001 FLOTILLA_BACKUP=%[1]s/%[3]s \
  FLOTILLA_BACKUP_KEY=%[1]s/backup.key >>/etc/flotilla/backup.env`, agentHome, m.address, backup))
}

func (m *machine) awaitBackupOf(key string) {
	m.run("until flotilla restore --out - | grep -q " + key + "; do sleep 0.5; done")
}

// The disasters strike one after another. The machine with ca.key is among the lost ones.
func TestTheDisasterRunbookOnPackagedNodes(t *testing.T) {
	long(t)
	n := newNetwork(t, 6)
	s := &site{t: t, network: n, pack: debianPackage(t), setUp: commands(t, n, "Three machines")}
	first := s.newMachine()
	invitation := first.run(s.setUp[1])
	second, survivor := s.join(first, invitation, 2), s.join(first, invitation, 3)
	first.run(s.setUp[3])
	first.send(nodeCerts, "ca.key", survivor, ".")
	survivor.run("flotilla kv put user/7 ann; mkdir -p " + agentHome + "; flotilla backup init")
	survivor.configureAgent(first, "first")
	survivor.run("systemctl enable --now flotilla-backup")
	survivor.awaitBackupOf("user/7")

	second.run(`systemctl stop flotilla-node
for f in /var/lib/flotilla/data/engine/MANIFEST-*; do printf 'damage%.0s' {1..100} >$f; done
systemctl start flotilla-node`)
	first.run(live(4))
	s.runbook(second, "A disk is corrupt").follow(2)

	first.powerOff()
	second.powerOff()
	added := s.recoverFrom(survivor)
	survivor.run("flotilla kv put user/8 bob")
	survivor.awaitBackupOf("user/8")
	survivor.run("systemctl stop flotilla-backup")

	fresh := s.newMachine()
	survivor.send(agentHome, "first backup.key", fresh, agentHome)
	for _, m := range append(added, survivor) {
		m.powerOff()
	}
	r := s.runbook(fresh, "The site is gone", "s3://acme/prod-2", agentHome+"/second")
	r.follow(1)
	fresh.run(s.withFirst(fresh, s.setUp[1]))
	r.follow(2)
	fresh.configureAgent(fresh, "second")
	r.follow(1)
	fresh.run("until flotilla status | grep -q 'last verified base'; do sleep 0.5; done")
	wantWords(t, fresh.run("flotilla kv scan user/"), "ann", "bob")

	// The node's certificates do not keep root from a cluster without TLS.
	fresh.run(`flotilla-node start --init --data plain --listen 127.0.0.1:7101 --http 127.0.0.1:7102 &>log &
flotilla --endpoints 127.0.0.1:7101 health --wait 60s`)
}

// recoverFrom adds one node with the copy of ca.key, and another after that is lost too.
func (s *site) recoverFrom(survivor *machine) []*machine {
	r := s.runbook(survivor, "Two of three nodes are gone",
		"n2", "n1", "n3", "n4", "10.0.0.1", survivor.address)
	wantUnhealthy := func() {
		if out := r.execute("flotilla health --wait 3s"); r.exitCode != 10 {
			s.t.Errorf("with fewer than three nodes, health exits with %d: %s", r.exitCode, out)
		}
	}
	survivor.run("export FLOTILLA_ENDPOINTS=" + survivor.address + ":7001")
	r.follow(2)
	wantUnhealthy()
	one := s.join(survivor, string(r.follow(1)), 105)
	wantUnhealthy()

	survivor.run("rm ca.key " + nodeCerts + "/ca.key")
	r.blocks = append(r.blocks[1:], r.blocks[0]) // the wait for health comes last
	r.follow(1)
	survivor.send("new-ca", "ca.crt", one, nodeCerts)
	survivor.send("new-ca", "ca.crt", survivor, agentHome+"/certs")
	two := s.join(survivor, string(r.follow(1)), 106)
	wantWords(s.t, string(r.follow(1)), "3 of 3 nodes live", "tolerates 1 node failure")
	return []*machine{one, two}
}
