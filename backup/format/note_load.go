package format

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Load notes a change in the partial restores and bulk imports that are unfinished. The notes of a
// period in which there is any have the same From, and its last note has a To. Each other one lists
// the loads in its contents, which are encrypted. Agents of release 0.7.0 and earlier write no such
// list, and delete all notes but the last.
type Load struct {
	Sequence uint64
	From, To hlc.Timestamp
}

// String returns the note's name in the target.
func (l Load) String() string {
	return noteName(loadPrefix, noteFields{l.Sequence, uint64(l.From), uint64(l.To)})
}

// Unfinished reports whether the period includes a moment, as far as the note knows.
func (l Load) Unfinished(at hlc.Timestamp) bool {
	return l.Sequence != 0 && l.From < at && (l.To == 0 || at < l.To)
}

// Loading is an unfinished load.
type Loading struct {
	// Prefix is the internal prefix of its keys.
	Prefix []byte `json:"prefix"`
	// Began is below all of its writes, or is 0 if only the period is known.
	Began hlc.Timestamp `json:"began"`
	// Closed is set for a restore that kept clients away from the keys.
	Closed bool `json:"closed,omitempty"`
	// ClosedAt is the last moment at which a Closed load had not done so, or 0.
	ClosedAt hlc.Timestamp `json:"closed_at,omitempty"`
	// Ended is above all of its writes, perhaps by far. In a note, it is 0 for a load that goes on.
	Ended hlc.Timestamp `json:"ended,omitempty"`
}

// Equal reports whether two loads are the same.
func (l Loading) Equal(o Loading) bool {
	return l.Began == o.Began && l.Closed == o.Closed && bytes.Equal(l.Prefix, o.Prefix)
}

// LoadList is the contents of a note.
type LoadList struct {
	// Seen is above the last write of every load that earlier notes list, and this one does not.
	Seen  hlc.Timestamp `json:"seen"`
	Loads []Loading     `json:"loads"`
}

// maxLoadListBytes is enough for the loads of a day, at one a second.
const maxLoadListBytes = 16 << 20

// WriteLoad stores a note that has no To.
func (b *Backup) WriteLoad(ctx context.Context, note Load, list LoadList) error {
	data, err := json.Marshal(list)
	if err == nil && b.key != nil {
		var encrypted bytes.Buffer
		var w io.WriteCloser
		if w, err = b.key.Encrypt(&encrypted, b.recipients); err == nil {
			_, err = w.Write(data)
			err = errors.Join(err, w.Close())
		}
		data = encrypted.Bytes()
	}
	if err != nil {
		return fmt.Errorf("encode %v: %w", note, err)
	}
	return b.put(ctx, note.String(), data)
}

// readLoad returns a note's list. One that is missing or damaged has a load of all keys.
func (b *Backup) readLoad(ctx context.Context, note Load) (list LoadList, _ error) {
	data, err := b.get(ctx, note.String(), maxLoadListBytes)
	if err != nil && !errors.Is(err, ErrDamaged) {
		return list, err
	}
	var r io.Reader = bytes.NewReader(data)
	if err == nil && b.key != nil {
		r, err = b.key.Decrypt(r)
	}
	if err != nil || json.NewDecoder(r).Decode(&list) != nil {
		return LoadList{Seen: hlc.MaxTimestamp, Loads: []Loading{{}}}, nil
	}
	return list, nil
}

// Loads returns the notes in their sequence.
func (b *Backup) Loads(ctx context.Context) (all []Load, err error) {
	err = b.listNotes(ctx, loadPrefix, func(n noteFields) {
		all = append(all, Load{n[0], hlc.Timestamp(n[1]), hlc.Timestamp(n[2])})
	})
	return all, err
}

// UnfinishedLoads returns the loads that were unfinished at a timestamp, and that may write keys
// with an internal prefix. Each has a Began, by which they are ordered.
func (b *Backup) UnfinishedLoads(
	ctx context.Context, prefix []byte, at hlc.Timestamp,
) (loads []Loading, _ error) {
	notes, err := b.Loads(ctx)
	if err != nil {
		return nil, err
	}
	end := hlc.MaxTimestamp // of the loads that only earlier notes list
	var over []Loading      // later notes say that these had ended
	add := func(l Loading, from hlc.Timestamp) {
		if slices.ContainsFunc(over, l.Equal) {
			return
		}
		l.Began, l.Ended = max(l.Began, from), min(cmp.Or(l.Ended, end), end)
		if l.Began < at && at < l.Ended && !slices.ContainsFunc(loads, l.Equal) &&
			(bytes.HasPrefix(l.Prefix, prefix) || bytes.HasPrefix(prefix, l.Prefix)) {
			loads = append(loads, l)
		}
	}
	for i := len(notes) - 1; i >= 0 && at < end; i-- {
		n := notes[i]
		if n.To != 0 {
			listed := i > 0 && notes[i-1].To == 0 && notes[i-1].Sequence+1 == n.Sequence
			if end = n.To; !listed && at < end {
				add(Loading{}, n.From)
			}
			continue
		}
		if n.From >= at {
			continue // this spares a restore the downloads for all later periods
		}
		list, err := b.readLoad(ctx, n)
		if err != nil {
			return nil, err
		}
		for _, l := range list.Loads {
			add(l, n.From)
		}
		for _, l := range list.Loads {
			if l.Ended != 0 && l.Ended <= at && l.Began != 0 {
				over = append(over, l)
			}
		}
		end = min(end, list.Seen)
	}
	for i := range loads {
		loads[i].Closed = loads[i].Closed && loads[i].ClosedAt < at
	}
	slices.SortStableFunc(loads, func(a, b Loading) int { return cmp.Compare(a.Began, b.Began) })
	return loads, nil
}
