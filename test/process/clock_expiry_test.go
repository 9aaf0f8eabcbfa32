package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

// startWrongClockRig starts a node whose clock is off by d, and writes a/ttl with a TTL of half an
// hour. It then corrects the clock.
func startWrongClockRig(t *testing.T, dir string, d time.Duration) *restoreRig {
	t.Helper()
	r := newWrongClockRig(t, dir, d)
	r.correctClock()
	return r
}

func newWrongClockRig(t *testing.T, dir string, d time.Duration) *restoreRig {
	t.Helper()
	r := &restoreRig{cluster: newCluster(t, 1), t: t, dir: dir}
	r.Wrapper = []string{"env", "FLOTILLA_BACKUP=" + dir + "/backup", "FLOTILLA_BACKUP_KEY=" + dir + "/key"}
	useFaultClock(t, r.cluster)
	skewClock(r.Nodes[0], d)
	r.StartAll()
	r.admin = r.connect()
	r.ok("kv put a/ttl v --ttl 30m")
	return r
}

func (r *restoreRig) correctClock() {
	skewClock(r.Nodes[0], 0)
	r.poll("health to report the skew", func() error {
		if out := r.Flotilla("health").Stderr; !strings.Contains(out, "the system clocks") {
			return errors.New(out)
		}
		return nil
	})
}

// expiresInHalfAnHour checks the first record that a command has printed.
func (r *restoreRig) expiresInHalfAnHour(got result) {
	r.t.Helper()
	var record struct{ Expires time.Time }
	lines := strings.TrimPrefix(got.Stdout, `{"flotilla_export":"begin"}`)
	r.check(json.NewDecoder(strings.NewReader(lines)).Decode(&record))
	if time.Until(record.Expires).Round(time.Hour/2) != time.Hour/2 {
		r.t.Errorf("wrong expiry at %v: %s", time.Now(), got.Stdout)
	}
}

func TestExportsAndImportsKeepTTLsUnderSkew(t *testing.T) {
	long(t)
	behind := startWrongClockRig(t, t.TempDir(), -time.Hour)
	ahead := startWrongClockRig(t, t.TempDir(), time.Hour)
	for _, r := range []*restoreRig{behind, ahead} {
		r.expiresInHalfAnHour(r.ok("kv export -o json", "expiries are converted"))
		r.expiresInHalfAnHour(r.ok("kv scan -o json"))
		r.expiresInHalfAnHour(r.FlotillaInput("get a/ttl\n", "txn", "-o", "json"))
	}
	file := behind.dir + "/keys.jsonl"
	behind.ok("kv export --format jsonl --out " + file)
	behind.expect(2, "kv import --bulk "+file, "clock sync", "nothing was imported")
	ahead.ok("kv del a/ttl")
	ahead.ok("kv import --bulk " + file)
	ahead.expiresInHalfAnHour(ahead.ok("kv get a/ttl -o json"))

	before := behind.put("b", "v")
	behind.ok("clock sync")
	behind.expiresInHalfAnHour(behind.ok("kv export -o json"))
	if got := behind.Flotilla("kv", "export", "-o", "json", "--at", fmt.Sprint(uint64(before))); got.Code == 0 {
		t.Errorf("exported expiries from before the step: %s", got.Stdout)
	}
}
