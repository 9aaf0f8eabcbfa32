package bubble_test

import (
	"fmt"
	"iter"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

var (
	byDirectory = client.WithDelimiter([]byte("w/"), []byte("/"))
	directions  = [][]client.ScanOption{{byDirectory}, {byDirectory, client.Reverse()}}
)

func listed(rows iter.Seq2[client.KeyValue, error]) (keys []string, _ error) {
	for row, err := range rows {
		if err != nil {
			return nil, err
		}
		keys = append(keys, string(row.Key))
	}
	return keys, nil
}

// Each directory is followed by a large key, so that the listing has several pages.
func TestAListingOutlastsSplitsAndFailovers(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		v := newViews(t, w, 3, 1)
		ctx, db := t.Context(), v.site.Client()
		var puts []client.Op
		var want []string
		for i := range 6 {
			want = append(want, fmt.Sprintf("w/%d/", i), fmt.Sprintf("w/%d~", i))
			puts = append(puts, client.PutOp([]byte(want[2*i+1]), make([]byte, 400<<10)))
			for j := range 4 {
				puts = append(puts, client.PutOp(fmt.Appendf(nil, "w/%d/%d", i, j), nil))
			}
		}
		for _, r := range db.Batch(ctx, puts) {
			v.must(r.Err)
		}
		v.readThrough(1)
		for side, opts := range directions {
			var got []string
			for row, err := range v.reader.Scan(ctx, nil, nil, opts...) {
				v.must(err)
				if got = append(got, string(row.Key)); len(got) > 1 {
					continue
				}
				for i := range 6 {
					v.split(fmt.Sprintf("w/%d/%d", i, 1+side))
				}
				_, err = db.Put(ctx, []byte("w/3a/later"), nil)
				v.must(err)
				for _, n := range v.site.Nodes {
					n.Kill()
					n.Restart()
				}
			}
			_, err := db.Delete(ctx, []byte("w/3a/later"))
			v.must(err)
			time.Sleep(10 * time.Second)
			stale, err := listed(v.reader.Scan(ctx, nil, nil, append(opts, client.Stale(5*time.Second))...))
			if v.must(err); !slices.Equal(got, want) || !slices.Equal(stale, want) {
				t.Errorf("listed %q, and from followers %q; want %q", got, stale, want)
			}
			slices.Reverse(want)
		}
	})
}

// Each transaction creates a directory if it lists two, and otherwise empties one. Any two that both
// commit without seeing each other leave one directory or four.
func TestConcurrentListingsAreSerializable(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		v := newViews(t, w, 3, 1)
		ctx := t.Context()
		for _, key := range []string{"w/1/1", "w/1/2", "w/1/3", "w/3/", "w/4/2"} {
			v.split(key)
		}
		for _, key := range []string{"w/0/0", "w/1/3"} {
			_, err := v.site.Client().Put(ctx, []byte(key), nil)
			v.must(err)
		}
		check := func(dirs []string, err error) {
			if err != nil || len(dirs) < 2 || len(dirs) > 3 {
				t.Errorf("listed %q: %v", dirs, err)
			}
		}
		var workers sync.WaitGroup
		for worker := range 4 {
			db, opts := w.Clients.Open(v.site.IPs()[worker%3]), directions[worker%2]
			workers.Go(func() {
				for i := range 15 {
					var dirs []string
					err := db.Txn(ctx, func(tx *client.Tx) (err error) {
						if dirs, err = listed(tx.Scan(nil, nil, opts...)); err != nil {
							return err
						}
						time.Sleep(time.Millisecond) // lets the others list the same
						changeDirectory(tx, dirs, worker+i)
						return nil
					})
					check(dirs, err)
					check(listed(db.Scan(ctx, nil, nil, append(opts, client.WithLimit(i%2*5))...)))
				}
			})
		}
		time.Sleep(10 * time.Millisecond)
		v.node(2).Kill()
		v.node(2).Restart()
		workers.Wait()
	})
}

// changeDirectory only writes, so that the listing alone causes conflicts.
func changeDirectory(tx *client.Tx, dirs []string, n int) {
	if len(dirs) > 2 {
		for i := range 4 {
			tx.Delete(fmt.Append(nil, dirs[n%len(dirs)], i))
		}
		return
	}
	for slices.Contains(dirs, fmt.Sprintf("w/%d/", n%5)) {
		n++
	}
	tx.Put(fmt.Appendf(nil, "w/%d/%d", n%5, n%4), nil)
	tx.Put(fmt.Appendf(nil, "w/%d/3", n%5), nil)
}
