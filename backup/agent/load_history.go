package agent

import (
	"cmp"
	"context"
	"io"
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/placement/meta"
)

// A load may begin and end between two reads of the markers, as between two scheduled runs. But the
// watch and the export that feed the log deliver every version of the markers' row, and do so
// before the log may pass that version.

// loadsAt is what one version of that row lists.
type loadsAt struct {
	version hlc.Timestamp
	loads   []format.Loading
}

func decodeLoads(version hlc.Timestamp, value []byte) loadsAt {
	markers, _ := record.DecodeMarkers(value) // reading the markers fails too, which stops the log
	return loadsAt{version, loadsOf(markers)}
}

// loadHistory follows those versions. It has its own mutex, because the watch never waits for the
// target.
type loadHistory struct {
	mu     sync.Mutex
	newest loadsAt
	ended  []format.Loading // not noted yet
	// since has the first version of each current load without a Began, by its prefix.
	since map[string]hlc.Timestamp
}

// add takes the next versions. It ignores those that a repeated watch or export delivers again.
func (h *loadHistory) add(versions ...loadsAt) {
	h.mu.Lock()
	defer h.mu.Unlock()
	slices.SortFunc(versions, func(a, b loadsAt) int { return cmp.Compare(a.version, b.version) })
	for _, next := range versions {
		if next.version <= h.newest.version {
			continue
		}
		for _, l := range h.newest.loads {
			if !slices.ContainsFunc(next.loads, l.Equal) {
				l.Began, l.Ended = cmp.Or(l.Began, h.since[string(l.Prefix)]), next.version
				h.ended = append(h.ended, l)
			}
		}
		since := map[string]hlc.Timestamp{}
		for _, l := range next.loads {
			if l.Began == 0 {
				since[string(l.Prefix)] = cmp.Or(h.since[string(l.Prefix)], next.version)
			}
		}
		h.newest, h.since = next, since
	}
}

// complete adds the loads that a read of the markers lacks, and counts those that have ended.
func (h *loadHistory) complete(loads []format.Loading) (_ []format.Loading, ended int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, l := range h.newest.loads { // the log has yet to reach their end
		if !slices.ContainsFunc(loads, l.Equal) {
			loads = append(loads, l)
		}
	}
	return append(loads, h.ended...), len(h.ended)
}

// forget drops the ended loads that complete has returned.
func (h *loadHistory) forget(ended int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ended = h.ended[ended:]
}

// markerRows passes on an export of versions. It notes their loads before it ends, and so before
// the log has them.
type markerRows struct {
	rows.Iterator
	versions []loadsAt
	note     func([]loadsAt) error
}

func (t *tenure) notingLoads(ctx context.Context, export rows.Iterator) rows.Iterator {
	return &markerRows{Iterator: export, note: func(versions []loadsAt) error {
		t.loadNotes.history.add(versions...)
		return t.noteLoads(ctx, nil) // the newest version has the markers at the export's end
	}}
}

func (m *markerRows) Next() (rows.Row, error) {
	row, err := m.Iterator.Next()
	switch {
	case err == io.EOF && m.versions != nil:
		if err := m.note(m.versions); err != nil {
			return row, err
		}
		m.versions = nil
	case err == nil && string(row.Key) == meta.BackupsKey:
		m.versions = append(m.versions, decodeLoads(row.Timestamp, row.Value))
	}
	return row, err
}
