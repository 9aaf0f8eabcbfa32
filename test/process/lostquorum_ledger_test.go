package process

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// recoveryPlan is the JSON output of flotilla recover.
type recoveryPlan struct {
	ID     string `json:"id"`
	State  string `json:"state"`
	File   string `json:"file"`
	Backup struct {
		Timeline   string `json:"timeline"`
		Checkpoint versioned
	}
	Spans []struct {
		StartHex  *string   `json:"start_hex"`
		EndHex    string    `json:"end_hex"`
		Keyspace  string    `json:"keyspace"`
		Node      uint64    `json:"node"`
		LostAfter versioned `json:"may_lose_after"`
	}
}

func (c *cluster) recoveryPlan(args ...string) (p recoveryPlan) {
	c.T.Helper()
	r := c.Flotilla(append([]string{"-o", "json"}, args...)...)
	if err := json.Unmarshal([]byte(r.Stdout), &p); err != nil || r.Code != 0 {
		c.T.Fatalf("flotilla %v exited with %d: %v\n%s%s", args, r.Code, err, r.Stdout, r.Stderr)
	}
	return p
}

// promises reports whether the plan promises to keep a write from before the failure.
func (p *recoveryPlan) promises(key string, v client.Version) bool {
	at := hex.EncodeToString([]byte(key))
	for _, s := range p.Spans {
		if s.StartHex != nil && *s.StartHex <= at && (at < s.EndHex || s.EndHex == "") {
			return v <= s.LostAfter.Version
		}
	}
	return true
}

// ledgerWrite is the last attempted write to a key.
type ledgerWrite struct {
	deletes      bool
	version      client.Version // 0 unless it was acknowledged
	afterFailure bool
}

// ledger writes to several prefixes, and records the outcomes. Each key is put once, and before the
// failure some are deleted a little later.
type ledger struct {
	stop func()

	mu     sync.Mutex
	failed bool
	writes map[string]ledgerWrite
	newest map[string]client.Version // by prefix
}

func startLedger(t *testing.T, cl *client.Client, prefixes []string) *ledger {
	l := &ledger{writes: map[string]ledgerWrite{}, newest: map[string]client.Version{}}
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	l.stop = func() { cancel(); wg.Wait() }
	t.Cleanup(l.stop)
	for _, prefix := range prefixes {
		wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				l.write(ctx, cl, prefix, i, false)
				if i%4 == 0 {
					l.write(ctx, cl, prefix, i/2, true)
				}
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	return l
}

func (l *ledger) write(ctx context.Context, cl *client.Client, prefix string, i int, deletes bool) {
	l.mu.Lock()
	w := ledgerWrite{deletes: deletes, afterFailure: l.failed}
	l.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	key := fmt.Sprintf("%s/%06d", prefix, i)
	switch {
	case !deletes:
		w.version, _ = cl.Put(ctx, []byte(key), []byte(key))
	case w.afterFailure:
		return
	default:
		w.version, _ = cl.Delete(ctx, []byte(key))
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.writes[key], l.newest[prefix] = w, max(l.newest[prefix], w.version)
}

// await waits until every prefix has count more acknowledged writes, and returns the last version.
func (l *ledger) await(c *cluster, prefixes []string, count int) (last client.Version) {
	c.T.Helper()
	newest := func(prefix string) client.Version {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.newest[prefix]
	}
	for range count {
		for _, prefix := range prefixes {
			before := newest(prefix)
			wait.For(c.T, "a write to "+prefix, func() bool { return newest(prefix) > before })
			last = max(last, newest(prefix))
		}
	}
	return last
}

// fail notes that all writes that begin from now on must be kept, if they are acknowledged.
func (l *ledger) fail() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.failed = true
}

// check stops the writers, and returns the acknowledged writes that were lost. It fails the test for
// each that the plan promised to keep.
func (l *ledger) check(t *testing.T, cl *client.Client, p *recoveryPlan) (lost int) {
	t.Helper()
	l.stop()
	present := map[string]bool{}
	for row, err := range cl.Scan(t.Context(), nil, nil) {
		if err != nil {
			t.Fatal(err)
		}
		present[string(row.Key)] = string(row.Value) == string(row.Key)
	}
	for key, w := range l.writes {
		if w.version == 0 || present[key] != w.deletes {
			continue
		}
		if lost++; w.afterFailure || p.promises(key, w.version) {
			t.Errorf("%s lost %+v, which plan %+v does not allow", key, w, p)
		}
	}
	t.Logf("%d of %d writes were lost", lost, len(l.writes))
	return lost
}

// versioned is an object with a version in a command's JSON output.
type versioned struct {
	Version client.Version `json:"version,string"`
}
