package mvcc

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// export reads all pages, and returns their rows and the engine keys that they visited.
func (w *writer) export(o ExportOptions) (packed []byte, visited int) {
	w.t.Helper()
	for o.Start != nil {
		it, err := NewIterator(w.db, nil, nil)
		w.check(err)
		p, err := it.Export(o)
		w.check(err)
		w.check(it.Close())
		packed, visited = append(packed, p.Rows...), visited+p.Visited
		o.Start, o.StartVersion = p.Resume, p.ResumeVersion
	}
	return packed, visited
}

func (m *model) export(o ExportOptions) (packed []byte) {
	for _, k := range m.keys {
		if bytes.Compare(k, o.Start) < 0 || bytes.Compare(k, o.End) >= 0 {
			continue
		}
		for _, v := range slices.Backward(m.versions[string(k)]) {
			if v.Timestamp > o.Timestamp || v.Timestamp <= o.After {
				continue
			}
			if o.KeysOnly {
				v.Value = nil
			}
			if o.Versions || !v.Tombstone {
				packed = rows.Append(packed,
					rows.Row{Key: k, Value: v.Value, Timestamp: v.Timestamp, Deleted: v.Tombstone})
			}
			if !o.Versions {
				break
			}
		}
	}
	return packed
}

func TestExportMatchesTheModel(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 2))
	w := &writer{t: t, db: openDB(t, 128)}
	m := &model{keys: awkwardKeys(), versions: map[string][]Version{}}
	threshold := hlc.Timestamp(0)
	for now := hlc.Timestamp(1); now <= 600; now++ {
		k := m.keys[r.IntN(1+r.IntN(len(m.keys)))] // the first keys get many versions
		v := Version{Timestamp: now, Tombstone: r.IntN(4) == 0, Value: fmt.Append(nil, now)}
		w.put(k, v)
		m.versions[string(k)] = append(m.versions[string(k)], v)
		if now%70 == 0 {
			w.check(w.db.Flush())
		}
		if now%200 == 0 {
			w.collect(nil, nil, threshold, now-150, 1<<20)
			threshold = now - 150
		}
		o := ExportOptions{
			Start: m.keys[r.IntN(6)], End: m.keys[6+r.IntN(len(m.keys)-6)], MaxBytes: r.IntN(200),
			Timestamp: now - hlc.Timestamp(r.Uint64N(uint64(now-threshold))),
			Versions:  r.IntN(2) == 0, KeysOnly: r.IntN(4) == 0,
		}
		if o.Versions {
			o.After = threshold + hlc.Timestamp(r.Uint64N(uint64(now-threshold)))
		}
		if got, _ := w.export(o); !bytes.Equal(got, m.export(o)) {
			t.Fatalf("%+v:\ngot  %q\nwant %q", o, got, m.export(o))
		}
	}
}

func TestExportCostFollowsWhatItReturns(t *testing.T) {
	t.Parallel()
	const keys, versions = 1000, 300
	w := &writer{t: t, db: openDB(t, 256)}
	for i := range keys {
		w.put(fmt.Appendf(nil, "k%04d", i), Version{Timestamp: 1, Value: []byte("old")})
	}
	for i := range hlc.Timestamp(versions) {
		w.put([]byte("k0500"), Version{Timestamp: 10 + i, Value: []byte("new")})
	}
	w.check(w.db.Flush())
	o := ExportOptions{Start: []byte("k"), End: []byte("l"), Versions: true, Timestamp: 1000, After: 5}
	// Every page has one row, so pages that reread their key or the span would visit far more.
	if _, visited := w.export(o); visited < versions || visited > versions+keys/10 {
		t.Errorf("%d versions cost %d visits", versions, visited)
	}
	o.After = 10 + versions
	if _, visited := w.export(o); visited != 0 {
		t.Errorf("an unchanged span cost %d visits", visited)
	}
}
