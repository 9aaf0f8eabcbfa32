package wal

import (
	"errors"
	"io"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// salvageLog is an open log of several segments, each of whose records was synced.
type salvageLog struct {
	*Log
	t  *testing.T
	fs *vfs.MemFS
	at []Position // of each record's body, by number
}

const salvageRecords = 30

func openSalvageLog(t *testing.T, fs *vfs.MemFS) *salvageLog {
	must(t, fs.MkdirAll("log", 0o755))
	l, err := Open(Options{FS: fs, Dir: "log", SegmentBytes: 1200, Header: func() []byte { return nil }},
		Handler{Header: func(uint32, []byte) error { return nil }, Record: func(Record) error { return nil }})
	must(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return &salvageLog{l, t, fs, make([]Position, l.Last()+1)}
}

func (l *salvageLog) append(count int, sync bool) {
	for range count {
		n, err := l.Append(100, func(dst []byte, at Position) []byte {
			l.at = append(l.at, at)
			return append(dst, slices.Repeat([]byte("x"), 100)...)
		})
		must(l.t, err)
		if sync {
			must(l.t, l.Sync(n))
		}
	}
}

func (l *salvageLog) edit(segment uint32, change func([]byte) []byte) {
	path := l.files.path(segment)
	f, err := l.fs.Open(path)
	must(l.t, err)
	data, err := io.ReadAll(f)
	must(l.t, errors.Join(err, f.Close()))
	f, err = l.fs.Create(path, vfs.WriteCategoryUnspecified)
	must(l.t, err)
	_, err = f.Write(change(data))
	must(l.t, errors.Join(err, f.Close()))
}

func (l *salvageLog) flip(at Position) {
	l.edit(at.Segment, func(data []byte) []byte { data[at.Offset] ^= 1; return data })
}

func (l *salvageLog) salvage() (records []uint64, gaps []uint32) {
	must(l.t, Salvage(l.fs, "log", Handler{
		Header: func(uint32, []byte) error { return nil },
		Record: func(r Record) error { records = append(records, r.Number); return nil },
	}, func(g Gap) { gaps = append(gaps, g.Segment) }))
	return records, gaps
}

func TestSalvageSkipsOnlyTheDamagedRecord(t *testing.T) {
	t.Parallel()
	for n := uint64(1); n < salvageRecords; n++ {
		l := openSalvageLog(t, vfs.NewMem())
		l.append(salvageRecords, true)
		l.flip(l.at[n])
		records, gaps := l.salvage()
		if len(records) != salvageRecords-1 || slices.Contains(records, n) ||
			!slices.Equal(gaps, []uint32{l.at[n].Segment}) {
			t.Errorf("record %d at %v is damaged: got records %v and gaps in %v", n, l.at[n], records, gaps)
		}
	}
}

func TestVerifyNamesTheDamagedSegment(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(l *salvageLog) uint32{
		"intact":         func(*salvageLog) uint32 { return 0 },
		"first header":   func(l *salvageLog) uint32 { l.flip(Position{1, 0}); return 1 },
		"later header":   func(l *salvageLog) uint32 { l.flip(Position{2, 0}); return 2 },
		"last record":    func(l *salvageLog) uint32 { l.flip(l.at[salvageRecords]); return l.Newest() },
		"missing":        func(l *salvageLog) uint32 { must(t, l.fs.Remove(l.files.path(2))); return 2 },
		"oldest deleted": func(l *salvageLog) uint32 { _, _ = l.DeleteBefore(3); return 0 },
		"truncated": func(l *salvageLog) uint32 {
			l.edit(2, func(data []byte) []byte { return data[:len(data)/2] })
			return 2
		},
	} {
		l := openSalvageLog(t, vfs.NewMem())
		l.append(salvageRecords, true)
		want := damage(l)
		gap, err := l.Verify()
		if must(t, err); (gap == nil) != (want == 0) || gap != nil && gap.Segment != want {
			t.Errorf("%s: got %+v, want a gap in segment %d", name, gap, want)
		}
	}
}

// A crash may persist an unsynced record but not the one before it. That is not damage, neither
// before nor after the log has reused their numbers.
func TestATornTailIsNoGap(t *testing.T) {
	t.Parallel()
	l := openSalvageLog(t, vfs.NewMem())
	l.append(3, true)
	l.append(3, false)
	must(t, l.Close())
	l.flip(l.at[4])
	if records, gaps := l.salvage(); len(records) != 3 || gaps != nil {
		t.Errorf("after the crash: records %v, gaps in %v", records, gaps)
	}
	l = openSalvageLog(t, l.fs)
	l.append(4, true)
	if records, gaps := l.salvage(); !slices.Equal(records, []uint64{1, 2, 3, 4, 5, 6, 7}) || gaps != nil {
		t.Errorf("after the restart: records %v, gaps in %v", records, gaps)
	}
}
