package agent

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func ms(n int64) hlc.Timestamp { return hlc.New(n, 0) }

func change(key string, at int64) core.Change {
	return core.Change{KeyValue: kv.KeyValue{Key: []byte(key), Value: []byte("v"), Version: ms(at)}}
}

func batch(resolved int64, changes ...core.Change) core.Batch {
	return core.Batch{Version: ms(resolved), Changes: changes}
}

func expectFile(t *testing.T, f *LogFile, want string) {
	t.Helper()
	got := "none"
	if f != nil {
		got = fmt.Sprintf("(%d,%d]", f.From.Wall(), f.To.Wall())
		for _, r := range f.Rows() {
			got += fmt.Sprintf(" %s@%d", r.Key[1:], r.Timestamp.Wall())
		}
	}
	if got != want {
		t.Fatalf("got file %s, want %s", got, want)
	}
}

func TestALogFileEndsAtTheResolvedTimestamp(t *testing.T) {
	w := NewLogWriter(LogConfig{}, 0, ms(10))
	w.Add(batch(10, change(" b", 15), change(" a", 30), change(" b", 20)))
	expectFile(t, w.Next(time.Hour), "none")
	w.Add(batch(20, change(" a", 12))) // from a slower range
	expectFile(t, w.Next(time.Hour), "(10,20] a@12 b@20 b@15")
	w.Uploaded()
	w.Add(batch(30, change(" c", 21)))
	expectFile(t, w.Flush(time.Hour), "(20,30] a@30 c@21")
}

func TestRowsAreSortedWhereTheirAbbreviationsAreEqual(t *testing.T) {
	w := NewLogWriter(LogConfig{}, 0, ms(10))
	w.Add(batch(20, change(" p/12345678b", 11), change(" p/\x00", 12), change(" p/12345678a", 13),
		change(" p/", 14), change(" p/2", 15)))
	expectFile(t, w.Flush(0), "(10,20] p/@14 p/\x00@12 p/12345678a@13 p/12345678b@11 p/2@15")
}

func TestTheCheckpointWaitsForTheUpload(t *testing.T) {
	w := NewLogWriter(LogConfig{}, 0, ms(10))
	w.Add(batch(20, change(" a", 15)))
	expectFile(t, w.Flush(0), "(10,20] a@15")
	w.Add(batch(30, change(" a", 25)))
	expectFile(t, w.Next(time.Hour), "(10,20] a@15") // the upload failed
	if w.Checkpoint() != ms(10) {
		t.Fatalf("the checkpoint is %d before the upload", w.Checkpoint().Wall())
	}
	if w.Uploaded(); w.Checkpoint() != ms(20) {
		t.Fatalf("the checkpoint is %d after the upload", w.Checkpoint().Wall())
	}
}

func TestOnlyRulesAndTheAccessListOfPlacementAreLogged(t *testing.T) {
	w := NewLogWriter(LogConfig{}, 0, ms(10))
	var changes []core.Change
	for _, key := range []string{
		meta.AccessKey, meta.RulesKey, meta.SettingsKey, meta.VersionKey, meta.BackupsKey,
		string(meta.NodeKey(1)), "\x18session", "\x19keyspace",
	} {
		changes = append(changes, change(key, 15))
	}
	w.Add(batch(20, changes...))
	expectFile(t, w.Flush(0), "(10,20] a/list@15 p/rules@15 session@15 keyspace@15")
}

func TestWhenALogFileIsDue(t *testing.T) {
	large := change(" a", 15)
	large.Value = make([]byte, 1000)
	for name, c := range map[string]struct {
		b   core.Batch
		now time.Duration
		due bool
	}{
		"a recent change":         {batch(20, change(" a", 15)), time.Second, false},
		"the resolution stalls":   {batch(20, change(" a", 15)), 2 * time.Second, true},
		"the resolution jumps":    {batch(2010, change(" a", 15)), 0, true},
		"many bytes":              {batch(20, large), 0, true},
		"idle":                    {batch(50_000), 50 * time.Second, false},
		"only unresolved changes": {batch(5000, change(" a", 5001)), 5 * time.Second, false},
		"idle for a minute":       {batch(60_010), 0, true},
	} {
		w := NewLogWriter(LogConfig{MaxBytes: 8000}, 0, ms(10))
		if w.Add(c.b); (w.Next(c.now) != nil) != c.due {
			t.Errorf("%s: a file is due: %v", name, !c.due)
		}
	}
}

func TestTheWriterIsBehindByTimeOrByMemory(t *testing.T) {
	w := NewLogWriter(LogConfig{MaxBytes: 3 * rowOverhead}, 0, ms(10))
	w.Add(batch(20, change(" a", 15), change(" b", 15)))
	if w.Behind(ms(30_020)) || !w.Behind(ms(30_021)) {
		t.Error("the lag limit is not 30 seconds")
	}
	w.Flush(0)
	if w.Add(batch(20, change(" c", 25))); !w.Behind(0) {
		t.Error("a file that is not uploaded does not count")
	}
	if w.Uploaded(); w.Behind(0) {
		t.Error("an uploaded file still counts")
	}
}
