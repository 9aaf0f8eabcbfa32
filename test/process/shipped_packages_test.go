package process

import (
	"bufio"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
)

const operatePages = "../../docs/operate/"

// packagedGuest follows the manual on the guest's three machines.
type packagedGuest struct{ *guest }

func (g packagedGuest) blocks(page, heading string) []string {
	return commandsOn(g.t, operatePages+page, guestNetwork(), heading)
}

// The manual's commands run under a real systemd, with the units' sandboxes. The first machine has
// an encrypted disk, and the second installs the rpm. Each step builds on the one before.
func TestShippedPackagesUnderSystemdBesideThePreviousRelease(t *testing.T) {
	shipped(t, vmTools()...)
	t.Parallel()
	old := filepath.Join(t.TempDir(), "old")
	runScript(t, `mkdir "$1.source"; git archive "$2" | tar -x -C "$1.source"
ARCHS=amd64 FORMATS=deb PROGRAMS=$3 "$1.source/scripts/dist" "$1"`, old, previousRelease, releasedPrograms(t, previousRelease))
	g := packagedGuest{newGuest(t)}
	g.vm("up")
	g.vm("put", onlyFile(t, *distDir, "*-amd64.deb"), onlyFile(t, *distDir, "*-amd64.rpm"), old)
	g.encryptTheDisk()
	g.install()
	g.backUp()
	g.cutThePower()
	g.disturbTheServices()
	g.upgradeASecondSite()
	g.switchSites()
}

func (g packagedGuest) encryptTheDisk() {
	// A key file replaces the passphrase, and needs no costly key derivation.
	g.on(1, `head -c 32 /dev/urandom >/etc/volume.key
cryptsetup luksFormat --batch-mode --pbkdf pbkdf2 --pbkdf-force-iterations 1000 /dev/nvme1n1 /etc/volume.key
cryptsetup open --key-file /etc/volume.key /dev/nvme1n1 flotilla
mkfs.ext4 /dev/mapper/flotilla
mkdir -p /var/lib/flotilla
mount /dev/mapper/flotilla /var/lib/flotilla
echo 'flotilla /dev/nvme1n1 /etc/volume.key luks,nofail' >>/etc/crypttab
echo '/dev/mapper/flotilla /var/lib/flotilla ext4 nofail 0 2' >>/etc/fstab`)
}

func (g packagedGuest) install() {
	setUp, n := g.blocks("operations.md", "Three machines"), guestNetwork()
	g.on(1, setUp[0]+"systemctl enable --now machine@2 machine@3")
	// Debian's rpm does not know of the installed shadow-utils and shell.
	g.on(2, "rpm -i --nodeps flotilla-*.rpm")
	g.on(3, setUp[0])
	invitation := g.on(1, setUp[1])
	for i := 2; i <= 3; i++ {
		g.on(i, joining(g.t, n, setUp[2], &machine{address: n.address(i, "", "")}, invitation))
	}
	wantWords(g.t, g.on(1, setUp[3]), "3 of 3 nodes live")
	wantWords(g.t, g.on(1, `grep -E 'Seccomp:|CapEff|open files' /proc/$(systemctl show -P MainPID flotilla-node)/{status,limits}`),
		"Seccomp:\t2", "CapEff:\t0000000000000000", "65536")
}

func (g packagedGuest) backUp() {
	_, block, _ := strings.Cut(g.blocks("backup.md", "Set up a backup")[0], "\n") // the bucket's credentials
	g.on(1, strings.Replace(block, "s3://acme/prod", agentHome+"/data", 1))
	g.on(1, retrying("flotilla status | grep 'last verified base'"))
}

// cutThePower stops all three machines during writes. They must return by themselves.
func (g packagedGuest) cutThePower() {
	const before = 100
	writer := g.script(1, `sync; for i in $(seq 100000); do printf 'kv put cut/%06d x\n' $i; done | flotilla shell`)
	out, err := writer.StdoutPipe()
	if err == nil {
		err = writer.Start()
	}
	if err != nil {
		g.t.Fatal(err)
	}
	acked := 0
	for lines := bufio.NewScanner(out); lines.Scan(); {
		if text := lines.Text(); strings.HasPrefix(text, "OK") {
			if acked++; acked == before {
				g.vm("cut")
			}
		} else if acked < before {
			g.t.Errorf("a write failed: %s", text)
		}
	}
	if _ = writer.Wait(); acked < before { // it fails when the guest is gone
		g.t.Fatalf("only %d writes were acknowledged", acked)
	}
	g.vm("up")
	stored := g.on(1, retrying("flotilla health | grep '3 of 3'")+"\nflotilla kv scan --prefix cut/")
	for i := 1; i <= acked; i++ {
		wantWords(g.t, stored, fmt.Sprintf("cut/%06d", i))
	}
	wantWords(g.t, g.on(1, "findmnt /var/lib/flotilla"), "/dev/mapper/flotilla")
	// The agent fails until the nodes are back, so only a restart by systemd lets it store this.
	g.on(1, "flotilla kv put after-the-cut x\nexport $(grep ^FLOTILLA_BACKUP /etc/flotilla/backup.env)\n"+
		retrying("flotilla restore --prefix after --out - | grep after-the-cut"))
}

// disturbTheServices restarts journald, limits the node's memory, and takes its address away.
func (g packagedGuest) disturbTheServices() {
	g.on(1, `pids() { systemctl show -P MainPID flotilla-node flotilla-backup; }
before=$(pids)
systemctl restart systemd-journald
flotilla nodes drain n1; flotilla nodes undrain n1
test "$before" = "$(pids)"
systemctl set-property flotilla-node MemoryMax=512M`)
	g.on(1, g.blocks("operations.md", "Restart and upgrade")[0])
	wantWords(g.t, g.on(1, "journalctl -u flotilla-node -n 30"), "limit=512MiB")
	g.on(1, `systemctl stop flotilla-node; ip addr del 10.0.0.1/24 dev host0
systemctl start flotilla-node
`+retrying("(($(systemctl show -P NRestarts flotilla-node) > 5))")+`
ip addr add 10.0.0.1/24 dev host0
`+retrying("flotilla health | grep '3 of 3'"))
	wantWords(g.t, g.on(1, "journalctl -u flotilla-node -p warning"), "cannot listen")
}

// upgradeASecondSite removes the third machine's node, and starts a cluster of the previous release
// there. That is upgraded, rolled back, and upgraded again.
func (g packagedGuest) upgradeASecondSite() {
	g.on(3, `dpkg --purge flotilla
if pgrep -u flotilla; then exit 1; fi
test ! -e /etc/flotilla
rm -r /var/lib/flotilla/data
dpkg -i old/*.deb
printf '%s\n' FLOTILLA_LISTEN=10.0.0.3:7002 FLOTILLA_INIT=true >>/etc/flotilla/node.env
systemctl enable --now flotilla-node
flotilla health --wait 60s
flotilla kv put written before`)
	upgrade := g.blocks("upgrades.md", "From 0.7.0")[0]
	rollBack := strings.Replace(g.blocks("upgrades.md", "Rolling back")[0], "OLDER.deb", "old/*.deb", 1)
	const check = `flotilla kv get written
cmp /usr/bin/flotilla-node /proc/$(systemctl show -P MainPID flotilla-node)/exe
dpkg-query -W flotilla`
	for _, step := range []struct{ script, file string }{
		{upgrade, "flotilla-*.deb"}, {rollBack, "old/*.deb"}, {upgrade, "flotilla-*.deb"},
	} {
		g.on(3, step.script)
		wantWords(g.t, g.on(3, check+" | grep -F $(dpkg-deb -f "+step.file+" Version)"), "before")
	}
	g.on(3, "flotilla kv del written")
}

// switchSites makes the second site a standby, promotes it, and removes the rpm.
func (g packagedGuest) switchSites() {
	g.on(1, `{ grep ^FLOTILLA_BACKUP /etc/flotilla/backup.env; echo FLOTILLA_ENDPOINTS=10.0.0.3:7002; } >>/etc/flotilla/standby.env
systemctl enable --now flotilla-standby
flotilla kv put late write`)
	wantWords(g.t, g.on(1, `export $(grep ^FLOTILLA /etc/flotilla/standby.env) FLOTILLA_CERTS=`+agentHome+`/certs
`+retrying("flotilla mode | grep behind")+`
flotilla standby verify
flotilla standby promote --from 10.0.0.1:7001
flotilla kv get late | sed 's/^/value: /'
`+retrying("systemctl is-active flotilla-standby | grep -x inactive")+`
test -z "$(find `+agentHome+` -user root)"`), "value: write")
	g.on(2, `rpm -U --nodeps --replacepkgs flotilla-*.rpm
systemctl is-active flotilla-node
grep ^FLOTILLA_LISTEN /etc/flotilla/node.env
rpm -e flotilla
if pgrep -u flotilla; then exit 1; fi
ls /var/lib/flotilla/data/journal`)
}
