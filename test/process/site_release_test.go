package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// The manual upgrades the standby first. Here the primary is in the middle of its own upgrade, with
// the previous release's agent. That release must also read a backup with each kind of note.
func TestSitesSwitchBesideThePreviousRelease(t *testing.T) {
	long(t)
	old := releasedPrograms(t, previousRelease)
	a, b := startSitesAfter(t, (*cluster).bootstrapWithPreviousRelease, 3, nil)
	for _, n := range a.Nodes[:2] {
		n.Kill()
		n.Executable = filepath.Join(old, "flotilla-node")
		n.Start()
	}
	a.eventually("health")
	released := func(s *pairedSite, args ...string) *process {
		return s.spawnBinary(filepath.Join(old, "flotilla"), args...)
	}
	a.agent = released(a, "backup", "run", "--backup", a.backup)
	former := b.user("bob")
	b.wantCode(0, "cert", "revoke", former+"/client.bob.crt", "--certs", filepath.Dir(former)+"/certs")

	log := &siteLog{versions: map[int]client.Version{}}
	for _, standby := range []*pairedSite{b, a, b, a} {
		primary := standby.other
		stop := log.write(primary)
		primary.backUp()
		standby.follow("--replace")
		version := standby.promote(standby.planned()...)
		stop()
		if lost, lostEtcd := log.check(standby, version); len(lost)+len(lostEtcd) > 0 {
			t.Fatalf("lost %v and %v", lost, lostEtcd)
		}
		if r := primary.Flotilla("kv", "get", "count", "--timeout", "1s"); r.Code == 0 {
			t.Fatalf("the old primary still serves %s", r.Stdout)
		}
	}

	for _, kind := range []string{"promoted", "demoted", "overwrite", "revoked"} {
		if notes, _ := filepath.Glob(filepath.Join(b.backup, "note-"+kind+"-*")); len(notes) == 0 {
			t.Errorf("the backup has no note of the kind %q", kind)
		}
	}
	for _, command := range []string{"backup verify", "restore --prefix count --out " + os.DevNull} {
		if err := released(a, append(strings.Fields(command), "--backup", b.backup)...).Cmd.Wait(); err != nil {
			t.Errorf("the previous release's %s: %v", command, err)
		}
	}
}
