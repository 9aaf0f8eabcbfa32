package debugcmd

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

const (
	bulkKeys = 300
	hostile  = "e\x1b[31m\n"
)

// dataDir returns the directory of a node whose one replica, r2, has the user keys below "x":
//
//   - bulkKeys keys and a hostile one, with values that begin with "secret", and a deleted key;
//   - a lock of a committed transaction, and one with an unknown outcome;
//   - a counter of 1, with shared locks that are queued, committed by a record, and undecided;
//   - two unapplied entries, of which the second was evaluated in another term.
//
// If wrongSum is set, the replica's fingerprint is wrong.
func dataDir(t *testing.T, wrongSum bool) string {
	dir := filepath.Join(t.TempDir(), "data")
	st, err := store.Open(store.Options{
		Dir: dir, Create: true, Simulated: true, Logger: slog.New(slog.DiscardHandler),
	})
	must(t, err)
	must(t, st.Identity().Join(0xc1, 3))
	d := &metapb.RangeDescriptor{
		RangeId: 2, Start: []byte(" "), End: []byte(" x"), Replicas: []*metapb.Replica{{NodeId: 3, ReplicaId: 1}},
	}
	b := st.NewBatch()
	defer b.Close()
	var sum mvcc.Delta
	add := func(delta mvcc.Delta, err error) { must(t, err); sum.Add(delta) }
	put := func(b *pebble.Batch, key string, v mvcc.Version) (mvcc.Delta, error) {
		v.Timestamp = 5
		delta, _, err := mvcc.Put(b, kv.UserKey(nil, []byte(key)), v, mvcc.Newest{})
		return delta, err
	}
	for i := range bulkKeys {
		value := bytes.Repeat(fmt.Append(nil, "secret", i), 50)
		add(put(b.Pebble(), fmt.Sprintf("k%03d", i), mvcc.Version{Value: value}))
	}
	add(put(b.Pebble(), hostile, mvcc.Version{Value: []byte("secret\x07")}))
	add(put(b.Pebble(), "deleted", mvcc.Version{Tombstone: true}))
	for i, key := range []string{" committed", " undecided"} {
		v := mvcc.Version{Value: []byte("secret"), Identity: kv.Identity{Client: 1, Sequence: uint64(i)}}
		add(mvcc.PutLock(b.Pebble(), &mvcc.Lock{Key: []byte(key), At: 6, Anchor: []byte(" a"), Version: v}))
	}
	add(put(b.Pebble(), "tally", mvcc.Version{Value: []byte("1")}))
	for i, committed := range []hlc.Timestamp{0, 0, 9, 7} {
		id := kv.Identity{Client: 1, Sequence: uint64(i)}
		add(mvcc.PutLock(b.Pebble(), &mvcc.Lock{
			Key: []byte(" tally"), At: 6, Anchor: []byte(" a"), Shared: true, CommittedAt: committed,
			Version: mvcc.Version{Value: fmt.Append(nil, 2<<i), Identity: id},
		}))
	}
	add(mvcc.PutRecord(b.Pebble(), &mvcc.Record{
		Anchor: []byte(" a"), Identity: kv.Identity{Client: 1}, Committed: true, At: 7,
	}))
	if wrongSum {
		sum.Fingerprint++
	}
	must(t, st.State().PutDescriptor(b, 2, 1, d))
	applied := &metapb.AppliedState{Stats: sum.Stats.Proto(), Fingerprint: sum.Fingerprint}
	must(t, st.State().PutApplied(b, 2, applied))
	log, err := st.Log().Group(2)
	must(t, err)
	for i, key := range []string{"logged", "rejected"} {
		var write pebble.Batch
		_, err := put(&write, key, mvcc.Version{Value: []byte("secret")})
		must(t, err)
		h := logentry.Header{Kind: logentry.Write, Term: ids.Term(2 - i), Bounds: descriptor.BoundsHash(d)}
		data := logentry.Encode(h, write.Repr())
		e := &raftpb.Entry{Index: new(uint64(i + 1)), Term: new(uint64(2)), Data: data}
		must(t, log.Append(b, []*raftpb.Entry{e}))
	}
	must(t, errors.Join(st.CommitNoSync(b), st.Sync(), st.Flush(), st.Close()))
	return dir
}

func snapshot(t *testing.T, dir string) map[string]string {
	all := map[string]string{}
	must(t, filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		must(t, err)
		info, err := e.Info()
		data, _ := os.ReadFile(path) // fails for a directory
		all[path] = info.ModTime().String() + string(data)
		return err
	}))
	return all
}

// debug runs a command, and checks that it leaves the directory unchanged.
func debug(t *testing.T, dir string, args ...string) (string, error) {
	t.Helper()
	before := snapshot(t, dir)
	var out strings.Builder
	cmd := Command()
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	cmd.SetArgs(append(args, "--data", dir))
	cmd.SetOut(&out)
	cmd.SetErr(io.Discard)
	err := cmd.ExecuteContext(t.Context())
	if !maps.Equal(before, snapshot(t, dir)) {
		t.Errorf("%v has changed the directory", args)
	}
	return out.String(), err
}

func TestListingsEscapeKeysAndHideValues(t *testing.T) {
	t.Parallel()
	dir := dataDir(t, false)
	for line, want := range map[string]string{
		"ranges":                    `r2     ""     "x"  n3`,
		"ranges -o json":            `"id":2,"start":"\"\"","end":"\"x\""`,
		"keys e":                    `"e\x1b[31m\n"` + "\t5\t7 bytes\n",
		"keys e --values":           `"secret\a"`,
		"keys e -o json":            `"key":"e\u001b[31m\n"`,
		"keys e -o json --values":   `"value":"secret\u0007"`,
		"keys --range 2 --limit 1":  `"e\x1b`,
		"keys --versions --limit 1": `"deleted"` + "\t5\tdeleted\n",
		"log r2 --from 2 --keys":    "appended   write",
		"log -o json --keys":        `"key":"logged"`,
		"log --values":              `"logged"` + "\t5\t" + `"secret"`,
		"check":                     "OK  n3 of cluster 00000000000000c1: 1 table, 1 replica",
	} {
		out, err := debug(t, dir, strings.Fields(line)...)
		if err != nil || !strings.Contains(out, want) || strings.Contains(out, "\x1b") ||
			strings.Contains(out, "secret") != strings.Contains(line, "--values") ||
			strings.Contains(line, "--limit") && strings.Count(out, "\n") != 1 {
			t.Errorf("%s: got %v and %q, want %q", line, err, out, want)
		}
	}
}

func TestBadInputIsRefused(t *testing.T) {
	t.Parallel()
	dir := dataDir(t, false)
	link := filepath.Join(t.TempDir(), "link")
	must(t, os.Symlink(filepath.Join(dir, "engine"), link))
	for line, want := range map[string]string{
		"ranges -o yaml":              "table and json",
		"log r9":                      "no replica of r9",
		"keys --start b --end a":      "less than",
		"export":                      "specify one new directory",
		"export " + dir + "/out":      "inside the data directory",
		"export " + link + "/a/b":     "inside the data directory",
		"export " + filepath.Dir(dir): "is not empty",
		"export s3://bucket":          "unsupported",
	} {
		_, err := debug(t, dir, strings.Fields(line)...)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", line, err, want)
		}
	}
	if _, err := debug(t, t.TempDir(), "check"); !errors.Is(err, store.ErrNoStore) {
		t.Errorf("empty directory: %v", err)
	}
}

// export exports a directory, and returns the report and the user keys in the backup.
func export(t *testing.T, dir string) (report exportReport, keys map[string]string) {
	out := filepath.Join(t.TempDir(), "backup")
	text, err := debug(t, dir, "export", out, "-o", "json")
	must(t, err)
	must(t, json.Unmarshal([]byte(text), &report))
	files, err := target.OpenDir(out)
	must(t, err)
	b, err := format.Open(t.Context(), files, nil)
	must(t, err)
	timelines, err := b.Timelines(t.Context())
	must(t, err)
	bases, err := b.Bases(t.Context(), timelines[0])
	must(t, err)
	parts, err := b.ReadManifest(t.Context(), bases[0])
	must(t, err)
	keys = map[string]string{}
	var missing []string
	for _, p := range parts {
		if p.Missing {
			missing = append(missing, cli.KeyHex(p.Span.Start))
		}
		if p.Rows == 0 {
			continue
		}
		blob, err := b.Fetch(t.Context(), p.Object)
		must(t, err)
		it, err := b.Rows(blob)
		must(t, err)
		for row, err := it.Next(); err != io.EOF; row, err = it.Next() {
			must(t, err)
			keys[string(row.Key[1:])] = string(row.Value)
		}
		must(t, it.Close())
	}
	if len(missing) != len(report.Missing) || int64(len(keys)) != report.Rows {
		t.Errorf("the backup has %d keys and lacks the spans at %v, but the report is %+v", len(keys), missing, report)
	}
	return report, keys
}

func TestAnExportHasLoggedWritesAndCommittedTransactions(t *testing.T) {
	t.Parallel()
	report, keys := export(t, dataDir(t, false))
	if len(keys) != bulkKeys+4 || keys[hostile] == "" || keys["logged"] == "" || keys["committed"] == "" {
		t.Errorf("%d keys; logged: %q, committed: %q", len(keys), keys["logged"], keys["committed"])
	}
	if keys["tally"] != fmt.Sprint(1+2+8+16) {
		t.Errorf("the counter is %s", keys["tally"])
	}
	const want = `[[system"", "") ["x", ∞)]`
	if got := fmt.Sprint(report.Missing); got != want || report.Missing[0].Reason != "not on this node" ||
		len(report.Incomplete) != 0 || report.UnresolvedLocks != 2 {
		t.Errorf("missing %s, want %s; report %+v", got, want, report)
	}
}

func TestCheckAndExportAgreeOnADamagedTable(t *testing.T) {
	t.Parallel()
	dir := dataDir(t, false)
	tables, _ := filepath.Glob(filepath.Join(dir, "engine", "*.sst"))
	data, err := os.ReadFile(tables[0])
	must(t, err)
	data[len(data)/2] ^= 1
	must(t, os.WriteFile(tables[0], data, 0o600))

	text, err := debug(t, dir, "check", "-o", "json")
	var found checkReport
	must(t, json.Unmarshal([]byte(text), &found))
	if !errors.Is(err, ErrDamaged) || len(found.Damaged) != 1 || len(found.Inconsistent) != 0 ||
		filepath.Join(dir, found.Damaged[0].File) != tables[0] || fmt.Sprint(found.Damaged[0].Ranges) != "[2]" {
		t.Fatalf("got %v and %s", err, text)
	}
	if _, err := debug(t, dir, "keys"); !errors.Is(err, ErrDamaged) {
		t.Errorf("an incomplete listing ends with %v", err)
	}
	report, keys := export(t, dir)
	gap := report.Missing[1]
	if gap.Reason != "unreadable" || gap.End != found.Damaged[0].Spans[0].End {
		t.Errorf("export lacks %+v, but check found %+v", report.Missing, found.Damaged)
	}
	for i := range bulkKeys {
		key := fmt.Sprintf("k%03d", i)
		hex := cli.KeyHex(kv.UserKey(nil, []byte(key)))
		if (keys[key] != "") == (gap.StartHex <= hex && hex < gap.EndHex) {
			t.Errorf("%s is exported as %q; the gap is %v", key, keys[key], gap)
		}
	}
}

func TestAWrongFingerprintIsReported(t *testing.T) {
	t.Parallel()
	dir := dataDir(t, true)
	if text, err := debug(t, dir, "check"); !errors.Is(err, ErrDamaged) || !strings.Contains(text, "fingerprint") {
		t.Errorf("got %v and %s", err, text)
	}
	if report, _ := export(t, dir); len(report.Incomplete) != 1 {
		t.Errorf("got %+v", report)
	}
}
