package conformance

import (
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

const treeRoot = "tree/"

// tree is random keys of few different bytes, and a model of them.
type tree struct {
	transactions
	rand *rand.Rand
	keys map[string]bool
}

// listing is the arguments of a scan with a delimiter.
type listing struct {
	prefix, delimiter, start, end, after string
	limit                                int
	reverse, keysOnly                    bool
}

type scanFunc = func(start, end []byte, opts ...client.ScanOption) iter.Seq2[client.KeyValue, error]

// Delimiters compares random scans with a delimiter to a model, in one range and in several. Each
// seed needs a cluster of its own.
func Delimiters(t *testing.T, c *client.Client, seed uint64) {
	t.Helper()
	s := &tree{transactions{t, c, treeRoot}, rand.New(rand.NewPCG(seed, 1)), map[string]bool{}}
	s.conflicts()
	var version client.Version
	for _, splits := range []int{0, 2, 3} {
		old := maps.Clone(s.keys)
		s.check(c.Txn(t.Context(), func(tx *client.Tx) error {
			s.keys = maps.Clone(old)
			s.change(tx, s.keys, 60)
			return nil
		}))
		for range splits {
			// The last byte makes the boundary a new one.
			split(t.Context(), t, c, fmt.Sprint(treeRoot, s.text(1, 3), s.rand.Uint32()))
		}
		for range 30 {
			s.compare(s.listing(), s.keys, s.scanWith())
			s.pages(s.listing())
			if version != 0 {
				s.compare(s.listing(), old, s.scanWith(client.AtVersion(version)))
			}
			s.check(c.View(t.Context(), func(r client.Reader) error {
				s.compare(s.listing(), s.keys, r.Scan)
				return nil
			}))
		}
		for range 15 {
			s.transact()
		}
		s.compare(listing{prefix: treeRoot}, s.keys, s.scanWith(client.ReportSnapshot(&version)))
	}
}

func (s *tree) text(least, most int) string {
	b := make([]byte, least+s.rand.IntN(most-least+1))
	for i := range b {
		b[i] = "aa//\xff\x00"[s.rand.IntN(6)]
	}
	return string(b)
}

func (s *tree) listing() listing {
	l := listing{
		prefix: treeRoot + s.text(0, 1), delimiter: s.text(1, 1+s.rand.IntN(2)),
		reverse: s.rand.IntN(2) == 0, keysOnly: s.rand.IntN(2) == 0,
	}
	for _, bound := range []*string{&l.start, &l.end, &l.after} {
		if s.rand.IntN(5) == 0 {
			*bound = l.prefix + s.text(0, 3)
		}
	}
	if s.rand.IntN(2) == 0 {
		l.limit = 1 + s.rand.IntN(6)
	}
	return l
}

// change buffers up to n writes. Deletions take runs of keys, which empties some prefixes.
func (s *tree) change(tx *client.Tx, keys map[string]bool, n int) {
	for range n {
		key := treeRoot + s.text(0, 5)
		if s.rand.IntN(4) > 0 {
			tx.Put([]byte(key), []byte(key))
			keys[key] = true
			continue
		}
		sorted := slices.Sorted(maps.Keys(keys))
		i, _ := slices.BinarySearch(sorted, key)
		for _, key := range sorted[i:min(i+1+s.rand.IntN(4), len(sorted))] {
			tx.Delete([]byte(key))
			delete(keys, key)
		}
	}
}

func (s *tree) scanWith(more ...client.ScanOption) scanFunc {
	return func(start, end []byte, opts ...client.ScanOption) iter.Seq2[client.KeyValue, error] {
		return s.c.Scan(s.Context(), start, end, append(opts, more...)...)
	}
}

// row returns the key or common prefix under which a key is listed.
func (l listing) row(key string) (_ string, isPrefix bool) {
	rest, inside := strings.CutPrefix(key, l.prefix)
	if name, _, found := strings.Cut(rest, l.delimiter); found && inside && l.delimiter != "" {
		return l.prefix + name + l.delimiter, true
	}
	return key, false
}

// model groups all keys first, and selects rows afterwards.
func (l listing) model(keys map[string]bool) (rows []string) {
	for key := range keys {
		if strings.HasPrefix(key, l.prefix) && key >= l.start && (l.end == "" || key < l.end) {
			row, _ := l.row(key)
			rows = append(rows, row)
		}
	}
	slices.Sort(rows)
	if rows = slices.Compact(rows); l.reverse {
		slices.Reverse(rows)
	}
	if last, _ := l.row(l.after); l.after != "" {
		rows = slices.DeleteFunc(rows, func(row string) bool {
			return row == last || row < last != l.reverse
		})
	}
	if l.limit > 0 {
		rows = rows[:min(len(rows), l.limit)]
	}
	return rows
}

// compare runs a scan, and returns its rows if they are the model's.
func (s *tree) compare(l listing, keys map[string]bool, scan scanFunc) (rows []string) {
	s.Helper()
	opts := []client.ScanOption{
		client.WithDelimiter([]byte(l.prefix), []byte(l.delimiter)),
		client.StartAfter([]byte(l.after)), client.WithLimit(l.limit),
	}
	if l.reverse {
		opts = append(opts, client.Reverse())
	}
	if l.keysOnly {
		opts = append(opts, client.KeysOnly())
	}
	for row, err := range scan([]byte(l.start), []byte(l.end), opts...) {
		s.check(err)
		key, value := string(row.Key), string(row.Key)
		_, isPrefix := l.row(key)
		if isPrefix || l.keysOnly {
			value = ""
		}
		if row.IsPrefix != isPrefix || string(row.Value) != value || isPrefix && row.Version != 0 {
			s.Fatalf("%#v has the row %+v", l, row)
		}
		rows = append(rows, key)
	}
	if want := l.model(keys); !slices.Equal(rows, want) {
		s.Fatalf("%#v:\n got %q\nwant %q\nkeys %q", l, rows, want, slices.Sorted(maps.Keys(keys)))
	}
	return rows
}

// pages checks that scans which start after each other's last rows add up to one scan.
func (s *tree) pages(l listing) {
	l.limit = 0
	want := l.model(s.keys)
	var got []string
	for l.limit = 1 + s.rand.IntN(8); ; l.after = got[len(got)-1] {
		page := s.compare(l, s.keys, s.scanWith())
		if got = append(got, page...); len(page) < l.limit {
			break
		}
	}
	if !slices.Equal(got, want) {
		s.Fatalf("%#v:\nthe pages have %q\n          want %q", l, got, want)
	}
}

// transact lists keys in a transaction with writes of its own, while another changes a few keys.
// It may commit only if its listings are still right.
func (s *tree) transact() {
	tx, own := s.c.Begin(s.Context()), maps.Clone(s.keys)
	defer tx.Rollback()
	tx.Put([]byte("tree"), nil) // so that it always validates
	s.change(tx.Tx, own, 12)
	first := s.listing()
	second := first // it may reuse what the first has found of deleted keys
	second.limit, second.delimiter = 0, s.text(0, 1)
	listed := [][]string{s.compare(first, own, tx.Scan), s.compare(second, own, tx.Scan)}

	before, other := maps.Clone(s.keys), s.c.Begin(s.Context())
	s.change(other.Tx, s.keys, 1)
	s.check(other.Commit())
	err := tx.Commit()
	if errors.Is(err, client.ErrConflict) {
		return
	}
	s.check(err)
	// Read the result, because the model does not know which of two writes to a key has won.
	clear(s.keys)
	for row, err := range s.c.ScanPrefix(s.Context(), []byte(treeRoot)) {
		s.check(err)
		s.keys[string(row.Key)] = true
	}
	for i, l := range []listing{first, second} {
		if now := l.model(s.keys); !slices.Equal(now, listed[i]) {
			s.Fatalf("%#v has committed with %q, and not %q\nbefore: %v", l, listed[i], now, before)
		}
	}
}

// conflicts checks which changes conflict with a transaction that has listed a directory.
func (s *tree) conflicts() {
	dir := []byte("conflicts/")
	s.prefix = string(dir)
	for _, reverse := range []bool{false, true} {
		for change, want := range map[string]error{
			"+a/5": nil, "+c/5": nil, "-c/4": nil,
			"+b/1": client.ErrConflict, "+b": client.ErrConflict, "+e/1": client.ErrConflict,
			"-d/1": client.ErrConflict,
		} {
			s.check(s.c.Txn(s.Context(), func(tx *client.Tx) error {
				_, err := tx.DeleteRange(dir, client.PrefixEnd(dir))
				for _, key := range []string{"a/1", "a/9", "c/1", "c/4", "c/9", "d/1"} {
					tx.Put(s.key(key), nil)
				}
				return err
			}))
			opts := []client.ScanOption{client.WithDelimiter(dir, []byte("/"))}
			if reverse {
				opts = append(opts, client.Reverse())
			}
			tx := s.c.Begin(s.Context())
			for _, err := range tx.Scan(nil, nil, opts...) {
				s.check(err)
			}
			if change[0] == '+' {
				s.put(change[1:], "")
			} else {
				_, err := s.c.Delete(s.Context(), s.key(change[1:]))
				s.check(err)
			}
			tx.Put([]byte("conflicts"), nil)
			if err := tx.Commit(); !errors.Is(err, want) {
				s.Errorf("reverse %v: a commit after %s returned %v, want %v", reverse, change, err, want)
			}
		}
	}
}
