package process

import (
	"fmt"
	"strings"
	"testing"
)

// steadyWrites writes numbered keys until the file "stop" exists. It leaves their count in "sent",
// and the shell's output in "acknowledged".
const steadyWrites = `cat >load <<'LOAD'
for ((i = 1; ; i++)); do
  echo "kv put load/$i x"
  [[ ! -e stop ]] || { echo $i >sent; break; }
  sleep 0.2
done | flotilla shell --endpoints 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001 >acknowledged 2>&1
LOAD
systemd-run --quiet --same-dir --unit load bash load`

// Real systemd decrypts the credentials for the unit's sandbox. The first node has a key from its
// start, the others are replaced by nodes that have one, and then all three rotate theirs.
func TestShippedPackageConvertsAClusterAndRotatesItsKeysUnderSystemd(t *testing.T) {
	shipped(t, vmTools()...)
	t.Parallel()
	g, n := packagedGuest{newGuest(t)}, guestNetwork()
	install := g.blocks("operations.md", "Three machines")
	keys := g.blocks("security.md", "Encryption at rest")
	setUp, rotate, removeOldKey := keys[0], keys[1], keys[2]
	g.vm("up")
	g.vm("put", onlyFile(t, *distDir, "*-amd64.deb"))

	g.on(1, install[0]+"systemctl enable --now machine@2 machine@3")
	ids := map[int]string{1: createdKeyID(t, g.on(1, setUp))}
	invitation := g.on(1, install[1])
	for i := 2; i <= 3; i++ {
		const plain = "echo FLOTILLA_ALLOW_UNENCRYPTED=true >>/etc/flotilla/node.env\n"
		g.on(i, install[0]+plain+joining(t, n, install[2], &machine{address: n.address(i, "", "")}, invitation))
	}
	g.on(1, install[3]+"flotilla kv put secret plaintext-marker\n"+steadyWrites)
	wantWords(t, g.on(1, retrying("flotilla status -o json | grep '\"unencrypted\"'")), "unencrypted")
	const findMarker = "grep -rl plaintext-marker /var/lib/flotilla"
	g.on(2, findMarker)

	for i := 2; i <= 3; i++ {
		ids[i] = createdKeyID(t, g.on(i, "systemctl stop flotilla-node\nrm -r /var/lib/flotilla/data\n"+
			setUp+"systemctl start flotilla-node"))
		g.on(1, retrying(fmt.Sprintf("flotilla nodes ls | grep '^n%d .*live'", i+2))+
			fmt.Sprintf("\nflotilla nodes decommission n%d\nflotilla health --wait 10m", i))
	}
	for i := 1; i <= 3; i++ {
		g.awaitStoreKey(ids[i])
		id := createdKeyID(t, g.on(i, rotate))
		g.awaitStoreKey(id)
		g.on(i, removeOldKey+"systemctl restart flotilla-node\nflotilla health --wait 10m --rollout")
		g.awaitStoreKey(id)
		g.on(i, "if "+findMarker+"; then exit 1; fi")
	}

	sent := strings.TrimSpace(g.on(1, "touch stop\n"+retrying("! systemctl -q is-active load")+"\ncat sent"))
	t.Logf("%s writes", sent)
	g.on(1, "if grep -v ^OK acknowledged; then exit 1; fi\ntest $(wc -l <acknowledged) = "+sent)
	g.on(1, "sync")
	g.vm("cut")
	g.vm("up")
	g.on(1, retrying("flotilla health | grep '3 of 3'")+"\ntest $(flotilla kv count --prefix load/) = "+sent)
}

func (g packagedGuest) awaitStoreKey(id string) {
	g.t.Helper()
	g.on(1, retrying("flotilla status | grep "+id))
}
