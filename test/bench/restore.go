package main

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// memoryInterval is the time between samples of a process's peak memory.
const memoryInterval = 20 * time.Millisecond

// restoreSection imports an export in both ways. It then writes a backup directly, restores it, and
// backs up the restored cluster.
func restoreSection(b *bench) {
	t := b.table(fmt.Sprintf("%s records with %d-byte values of random text, in key order, into three empty nodes. The backup is an encrypted directory on the same disk.",
		count(b.records), b.valueSize),
		"command", "records", "seconds", "records/s", "ratio to `kv import`", "peak MiB", "server CPU µs/record")
	var importRate float64
	measure := func(s *store, name string, records int, args ...string) []string {
		before, _ := s.Usage()
		lines, took, peak := s.runMeasured(args...)
		after, _ := s.Usage()
		rate, ratio := float64(records)/took.Seconds(), ""
		if importRate == 0 {
			importRate = rate
		} else if args[0] != "backup" {
			ratio = number(rate / importRate)
		}
		t.row(name, count(records), number(took.Seconds()), number(rate), ratio, count(peak>>20),
			number(float64((after-before).Microseconds())/float64(records)))
		return lines
	}
	start := func() *store {
		s := b.newFlotilla(b.bin, "flotilla").shareMemory()
		s.launch()
		return s
	}

	dir := b.TempDir()
	file, key := filepath.Join(dir, "export.tsv"), filepath.Join(dir, "key")
	b.writeExport(file)
	s := start()
	measure(s, "`kv import`", b.records, "kv", "import", "--format", "tsv", file)
	s.discard()
	s = start()
	measure(s, "`kv import --bulk`", b.records, "kv", "import", "--bulk", "--format", "tsv", file)
	s.discard()
	b.must(os.Remove(file))

	source := filepath.Join(dir, "source")
	b.writeBackup(source, key)
	s = start()
	lines := measure(s, "`restore`", b.records, "restore", "-o", "json",
		"--backup", source, "--backup-key", key)
	if got := strings.Join(lines, ""); !strings.Contains(got, fmt.Sprintf(`"written":%d,`, b.records)) {
		b.Fatalf("the restore did not write all records: %s", got)
	}
	b.must(os.RemoveAll(source))

	s.awaitIdle()
	where := []string{"--backup", filepath.Join(dir, "backup"), "--backup-key", key}
	s.runMeasured(append([]string{"backup", "init"}, where...)...)
	measure(s, "`backup run --once --rate 0`, with verification", b.records,
		append([]string{"backup", "run", "--once", "--rate", "0"}, where...)...)
}

// runMeasured runs flotilla, and returns its output, its duration and its peak resident bytes.
func (s *store) runMeasured(args ...string) (lines []string, took time.Duration, peak int) {
	began := time.Now()
	j := s.b.startJob(s.Binary("flotilla"),
		append(args, "--timeout", "1m", "--endpoints", strings.Join(s.endpoints, ","))...)
	// The peak in the exit status would include this process's memory at the time of the fork.
	path, done := fmt.Sprintf("/proc/%d/status", j.cmd.Process.Pid), make(chan struct{})
	var sampling sync.WaitGroup
	sampling.Go(func() {
		for {
			status, _ := os.ReadFile(path) // fails once the process has exited
			if match := peakMemory.FindSubmatch(status); match != nil {
				kib, _ := strconv.Atoi(string(match[1]))
				peak = max(peak, kib<<10)
			}
			select {
			case <-done:
				return
			case <-time.After(memoryInterval):
			}
		}
	})
	func() {
		defer sampling.Wait()
		defer close(done)
		lines = j.wait()
		took = time.Since(began)
	}()
	return lines, took, peak
}

// generatedRows is a rows.Iterator over records whose keys are evenly spaced hashed keys.
type generatedRows struct {
	random     *rand.ChaCha8
	next, step uint64
	left, size int
	raw        []byte
	row        rows.Row
}

// generate returns the -records records.
func (b *bench) generate(at hlc.Timestamp) *generatedRows {
	return &generatedRows{
		random: rand.NewChaCha8([32]byte{}), step: math.MaxUint64 / uint64(b.records),
		left: b.records, size: b.valueSize, raw: make([]byte, b.valueSize*3/4+1),
		row: rows.Row{Timestamp: at},
	}
}

// Next implements rows.Iterator.
func (g *generatedRows) Next() (rows.Row, error) {
	if g.left == 0 {
		return rows.Row{}, io.EOF
	}
	_, _ = g.random.Read(g.raw) // never fails
	g.row.Key = loadtest.AppendKey(append(g.row.Key[:0], kv.UserPrefix), "user", g.next)
	g.row.Value = base64.RawStdEncoding.AppendEncode(g.row.Value[:0], g.raw)[:g.size]
	g.left, g.next = g.left-1, g.next+g.step
	return g.row, nil
}

// Close implements rows.Iterator.
func (*generatedRows) Close() error { return nil }

// writeExport writes all records in the format of kv export.
func (b *bench) writeExport(path string) {
	f, err := os.Create(path)
	b.must(err)
	w, source := bufio.NewWriter(f), b.generate(0)
	for row, err := source.Next(); err == nil; row, err = source.Next() {
		fmt.Fprintf(w, "%s\t%s\n", row.Key[1:], row.Value)
	}
	b.must(w.Flush())
	b.must(f.Sync())
	b.must(f.Close())
}

// writeBackup writes all records as the base backup of a cluster that was lost a minute ago.
func (b *bench) writeBackup(dir, keyFile string) {
	key, err := agekey.Generate()
	b.must(err)
	b.must(key.Save(keyFile))
	store, err := target.OpenDir(dir)
	b.must(err)
	saved, err := format.Init(b.ctx, store, format.Config{Cluster: 1, Key: key})
	b.must(err)
	at := hlc.New(time.Now().Add(-time.Minute).UnixMilli(), 0)
	timeline := format.Timeline(at)
	parts, err := saved.WriteParts(b.ctx, timeline, format.AllKeys(), at, b.generate(at))
	b.must(err)
	_, err = saved.WriteBase(b.ctx, timeline, parts)
	b.must(err)
}
