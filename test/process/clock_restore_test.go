package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestRestoresKeepTTLsUnderSkewAndAfterAStep(t *testing.T) {
	long(t)
	r := startWrongClockRig(t, t.TempDir(), -time.Hour)
	restores := func(into *restoreRig, as, flags string) {
		t.Helper()
		into.ok("restore --prefix a/ --as "+as+flags, "keys: 1 written")
		into.expiresInHalfAnHour(into.ok("kv get -o json " + as + "ttl"))
	}
	r.ok("backup init")
	r.ok("backup run --once --every 1h")
	r.ok("kv put a/expired v --ttl 1ms")
	r.ok("backup ls", "behind the system clocks")
	before := fmt.Sprint(" --at ", uint64(r.put("b", "v")))
	r.ok("backup run --once --every 1h")
	r.expiresInHalfAnHour(r.ok("restore --prefix a/ --out - --format jsonl"))
	r.expect(2, "restore --prefix a/ --out - --at 1h", "ambiguous")
	r.expect(2, "restore --prefix a/ --as b/ --at 1h", "ambiguous")
	restores(r, "skewed/", "")
	other := startWrongClockRig(t, r.dir, time.Hour)
	restores(other, "skewed/", "")

	r.ok("clock sync")
	restores(r, "unnoted/", before)
	r.ok("backup run --once --every 1h")
	for _, into := range []*restoreRig{r, other} {
		restores(into, "before/", before)
		restores(into, "after/", "")
	}

	notes, err := filepath.Glob(r.dir + "/backup/note-*")
	r.check(err)
	for _, name := range notes {
		r.check(os.Remove(name))
	}
	restores(r, "own/", before)
	other.ok("restore --prefix a/ --as lost/"+before, "not restored: 1 key")
}

func TestAStepBetweenTwoScheduledBackupsExpiresNoKeyEarly(t *testing.T) {
	long(t)
	r := newWrongClockRig(t, t.TempDir(), -time.Hour)
	r.ok("backup init")
	r.ok("backup run --once --every 2h")
	before := fmt.Sprint(" --at ", uint64(r.put("b", "v")))
	r.ok("backup run --once")
	r.correctClock()
	r.ok("clock sync")
	r.ok("restore --prefix a/ --replace", "0 deleted")
	r.expiresInHalfAnHour(r.ok("kv get -o json a/ttl"))
	r.ok("backup run --once")
	r.expiresInHalfAnHour(r.ok("restore --prefix a/ --out - --format jsonl" + before))
}

func TestTheCheckAfterACutoverOutlastsAStepOfTheClock(t *testing.T) {
	long(t)
	source := startKeyspaceCopies(t)
	r := newWrongClockRig(t, t.TempDir(), -time.Hour)
	migrate := "etcd migrate copy --from " + strings.TrimPrefix(source.conn.Target(), "passthrough:///")
	r.ok(migrate + " --cutover")
	r.correctClock()
	r.ok("clock sync")
	r.ok(migrate)
	_, err := pb.NewLeaseClient(source.conn).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 7})
	r.check(err)
	r.expect(1, migrate, "revoked lease 7")
}
