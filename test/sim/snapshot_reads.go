package sim

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/history"
)

// This file has a transactor's reads of several keys. All but views are strictly serializable.

// someKeys returns two to four keys.
func (t *transactor) someKeys() []string {
	keys := txnKeys()
	t.rand.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	return keys[:2+t.rand.IntN(3)]
}

// readStrictly reads keys in one of the strictly serializable ways.
func (t *transactor) readStrictly(names []string) {
	switch p := t.rand.IntN(10); {
	case p < 4:
		t.getAll(names)
	case p < 7:
		t.scan(userKey("%s", slices.Min(names)), userKey("%s\x00", slices.Max(names)))
	default:
		t.transact(&plan{reads: names})
	}
}

// readEnded records the end of a read of several keys.
func (t *transactor) readEnded(d *txnOp, err error) {
	if err == nil {
		d.end = t.s.loop.now
		t.s.count("snapshots_by_" + d.name)
	} else if t.s.options.Calm && !t.c.dead {
		t.s.fail("a read failed without a fault: %v: %s", err, d)
	}
}

// scan reads a span in either direction. With a limit, it stops after the first page.
func (t *transactor) scan(start, end []byte) {
	d := t.s.txnHistory.begin("scan")
	r := kv.Request{Verb: kv.VerbScan, Key: start, End: end}
	reverse := chance(t.rand, 0.3)
	if reverse {
		r.Flags = kv.FlagReverse
	}
	if chance(t.rand, 0.3) {
		r.Limit = uint32(1 + t.rand.IntN(8))
	}
	if chance(t.rand, 0.25) { // at either slash of txnKeys
		r.Delimiter = &kv.Delimiter{Bytes: []byte("/"), Offset: uint32(1 + 2*t.rand.IntN(2))}
	}
	t.background(func(ctx context.Context, env *txnEnv) {
		for more := true; more; {
			page, _ := env.Do(ctx, &r)
			if page.Code != kv.CodeOK {
				t.readEnded(d, fmt.Errorf("%s: %s", page.Code, page.Message))
				return
			}
			from, to := r.Key, r.End
			switch {
			case page.More && reverse:
				from, r.End = page.ResumeKey, page.ResumeKey
			case page.More:
				to, r.Key = page.ResumeKey, page.ResumeKey
			}
			d.reads = append(d.reads, t.listed(&r, page.Rows, from, to)...)
			d.readAt = page.Timestamp
			more, r.Timestamp, r.Ahead = page.More && r.Limit == 0, page.Timestamp, page.Ahead
		}
		t.readEnded(d, nil)
	})
}

// listed is scanned without the keys that a delimiter has let a page pass.
func (t *transactor) listed(r *kv.Request, rows []kv.KeyValue, start, end []byte) []history.Row {
	var reads []history.Row
	for _, row := range rows {
		prefix := r.Delimiter.CommonPrefix(row.Key)
		switch {
		case prefix == nil:
		case bytes.Compare(row.Key, start) < 0 || bytes.Compare(row.Key, end) >= 0:
			t.s.fail("a scan of client %d has repeated the common prefix %q", t.c.id, prefix)
		case r.Flags&kv.FlagReverse != 0:
			reads, end = append(reads, scanned(rows, row.Key, end)...), prefix
		default:
			reads = append(reads, scanned(rows, start, append(slices.Clip(row.Key), 0))...)
			start = kv.PrefixEnd(prefix)
		}
		if prefix != nil {
			t.s.count("common_prefixes")
		}
	}
	return append(reads, scanned(rows, start, end)...)
}

// getAll reads keys with client.GetAll.
func (t *transactor) getAll(names []string) {
	d := t.s.txnHistory.begin("GetAll")
	t.background(func(ctx context.Context, env *txnEnv) {
		results, err := env.runner.GetAll(ctx, byteKeys(names)...)
		for i, r := range results {
			d.reads = append(d.reads, keyRead(names[i], r.Version))
		}
		t.readEnded(d, err)
	})
}

func byteKeys(names []string) (keys [][]byte) {
	for _, name := range names {
		keys = append(keys, []byte(name))
	}
	return keys
}

// view reads keys with client.View, each in a random way. The reads before a failed one count.
func (t *transactor) view(names []string) {
	d := t.s.txnHistory.begin("view")
	d.order = history.View
	t.background(func(ctx context.Context, env *txnEnv) {
		t.readEnded(d, env.runner.View(ctx, func(r flotilla.Reader) error {
			for len(names) > 0 {
				reads, err := t.readSome(r, names)
				if err != nil {
					return err
				}
				names, d.reads = names[len(reads):], append(d.reads, reads...)
				d.end, d.readAt = t.s.loop.now, hlc.Timestamp(r.Snapshot())
			}
			return nil
		}))
	})
}

// readSome reads one or more keys from the start of a list.
func (t *transactor) readSome(r flotilla.Reader, names []string) (reads []history.Row, err error) {
	switch name := names[0]; t.rand.IntN(3) {
	case 0:
		results, err := r.GetAll(byteKeys(names)...)
		for i, result := range results {
			reads = append(reads, keyRead(names[i], result.Version))
		}
		return reads, err
	case 1:
		var version flotilla.Version
		for row, failed := range r.Scan([]byte(name), []byte(name+"\x00")) {
			version, err = row.Version, failed
		}
		return []history.Row{keyRead(name, version)}, err
	default:
		read, err := readUnchecked(r, name)
		return []history.Row{read}, err
	}
}
