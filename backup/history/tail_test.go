package history

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// baseAt returns a function that adds an empty base backup to a tail's timeline.
func baseAt(at hlc.Timestamp) func(*Tail) error {
	return func(t *Tail) error {
		ctx := context.Background()
		parts, err := t.Backup.WriteParts(ctx, t.Timeline, format.AllKeys(), at, rows.FromSlice(nil))
		if err == nil {
			_, err = t.Backup.WriteBase(ctx, t.Timeline, parts)
		}
		return err
	}
}

func TestTailNeverSkipsOrRepeats(t *testing.T) {
	t.Parallel()
	type file struct{ from, to hlc.Timestamp }
	ctx := t.Context()
	for name, tc := range map[string]struct {
		files   []file
		damaged file
		prepare func(*Tail) error
		end     hlc.Timestamp
		err     string
	}{
		"overlap": {files: []file{{5, 15}, {12, 20}, {22, 25}, {18, 30}}, end: 30},
		"hole":    {files: []file{{10, 20}, {21, 30}}, end: 20, err: "deleted"},
		"pruned":  {files: []file{{20, 30}}, end: 10, err: "pruned"},
		"damage": {files: []file{{10, 20}, {20, 30}, {30, 40}}, damaged: file{20, 30}, end: 20,
			err: "damaged"},
		"replaced damage": {files: []file{{10, 20}, {20, 30}, {15, 40}}, damaged: file{20, 30}, end: 40},
		"unreached target": {files: []file{{10, 20}},
			prepare: func(t *Tail) error { t.AtLeast = 25; return nil }, end: 10, err: "deleted"},
		"promotion": {files: []file{{10, 30}}, end: 25, err: "taken over",
			prepare: func(t *Tail) error { return t.Backup.WritePromotion(ctx, 1, 25) }},
		"promotion with an outdated MAC": {files: []file{{10, 30}}, end: 25, err: "taken over",
			prepare: func(t *Tail) error {
				err := t.Backup.Target().Put(ctx, fmt.Sprintf("note-promoted-%016x-%016x-%016x", 1, 25, 0), nil)
				if _, signed, _ := t.Backup.SignedPromotions(ctx); signed != 0 {
					return errors.New("the MAC was accepted")
				}
				return err
			}},
		"hole before a promotion": {files: []file{{10, 20}}, end: 20, err: "log",
			prepare: func(t *Tail) error { return t.Backup.WritePromotion(ctx, 1, 25) }},
		"base backup at the log's end":    {files: []file{{10, 20}}, prepare: baseAt(20), end: 20},
		"base backup after the log's end": {files: []file{{10, 20}}, prepare: baseAt(21), end: 20, err: "log"},
		"lost writes in a newer timeline": {files: []file{{10, 20}}, end: 20, err: "--after-version 50",
			prepare: func(t *Tail) error {
				t.PastPromotion = true
				_, err := t.Backup.WriteLog(ctx, 50, 50, 60, rows.FromSlice(nil))
				return errors.Join(err, t.Backup.AnnouncePromotion(ctx, 1, 10))
			}},
		"fork": {files: []file{{10, 20}}, end: 20, err: "two histories",
			prepare: func(t *Tail) error {
				return t.Backup.WriteNote(ctx,
					format.Fork{Timeline: 1, Agreed: 15, End: 20})
			}},
		"new timeline": {files: []file{{10, 20}}, end: 20, err: "has ended", prepare: func(t *Tail) error {
			_, err := t.Backup.WriteLog(ctx, 50, 50, 60, rows.FromSlice(nil))
			return err
		}},
	} {
		for _, polls := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " ", polls), func(t *testing.T) {
				check := func(err error) {
					if t.Helper(); err != nil {
						t.Fatal(err)
					}
				}
				dir, err := target.OpenDir(t.TempDir())
				check(err)
				b, err := format.Init(ctx, dir, format.Config{Cluster: 1})
				check(err)
				for _, f := range tc.files {
					var list []rows.Row
					for at := f.from + 1; at <= f.to; at++ {
						list = append(list, rows.Row{Key: []byte{kv.UserPrefix, byte(at)}, Timestamp: at})
					}
					o, err := b.WriteLog(ctx, 1, f.from, f.to, rows.FromSlice(list))
					if check(err); f == tc.damaged {
						check(dir.Put(ctx, o.Name.String(), []byte("x")))
					}
				}
				tail := &Tail{Backup: b, Timeline: 1, At: 10, Polls: polls}
				if tc.prepare != nil {
					check(tc.prepare(tail))
				}
				for i := 0; i < 2*pollsPerCheck && err == nil; i++ {
					var chunk *Chunk
					if chunk, err = tail.Next(ctx, nil); chunk != nil {
						sorted, err := chunk.Sort(ctx)
						check(err)
						check(rows.Each(sorted, func(r rows.Row) error {
							if tail.At++; r.Timestamp != tail.At {
								return fmt.Errorf("got version %d, want %d", r.Timestamp, tail.At)
							}
							return nil
						}))
					}
				}
				if tail.At != tc.end || Ended(err) != (tc.err != "") ||
					!strings.Contains(fmt.Sprint(err), tc.err) {
					t.Errorf("ended at %d with %v", tail.At, err)
				}
			})
		}
	}
}

// The mismatch would end the timeline, and so stop every standby.
func TestOnlyARemovedKeyspaceMayVanishBetweenBaseBackups(t *testing.T) {
	for _, removed := range []bool{false, true} {
		head := keyspace.Head{Revision: 2, Removed: removed}
		before := rows.FromSlice([]rows.Row{{Key: kv.KeyspaceHead("a"), Value: head.Promoted(1)}})
		var result MismatchError
		if err := diff(before, rows.FromSlice(nil), nil, &result); err != nil ||
			(result.Keys == 0) != removed {
			t.Errorf("removed %v: %d keys differ, %v", removed, result.Keys, err)
		}
	}
}
