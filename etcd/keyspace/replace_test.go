package keyspace

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// allRows returns all rows except the head, by their relative keys.
func (h *harness) allRows() map[string]string {
	all, head := map[string]string{}, kv.KeyspaceHead("test")
	h.rows.Scan(row(head, 0), kv.KeyspaceEnd(head), 0, func(key, value []byte) bool {
		all[string(key[len(head):])] = string(value)
		return true
	})
	return all
}

// pageOf returns the page of the rows in [start, end).
func pageOf(all map[string]string, start, end string) *Page {
	p := &Page{Start: []byte(start), End: []byte(end)}
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if start <= key && key < end {
			p.Rows = append(p.Rows, procedure.Row{Key: []byte(key), Value: []byte(all[key])})
		}
	}
	return p
}

func (h *harness) replace(id uint64, p *Page) (Difference, error) {
	response := &wrapperspb.BytesValue{}
	if err := h.run(p.Replace(id), response); err != nil {
		return Difference{}, err
	}
	return DecodeDifference(response)
}

func (h *harness) beginReplace(id uint64) {
	h.t.Helper()
	h.expect(h.run(BeginReplace(id), &metapb.KeyspaceSettings{}), nil)
}

func (h *harness) randomWrites(n int) {
	ops := []func(){h.put, h.put, h.put, h.txn, h.grant, h.grant, h.revoke}
	for range n {
		ops[h.rnd.IntN(len(ops))]()
	}
}

// Pages in any order restore every row, including the derived ones, and write no unchanged key.
func TestReplaceRestoresEarlierRows(t *testing.T) {
	t.Parallel()
	for seed := range uint64(100) {
		h := newHarness(t, seed)
		h.randomWrites(20)
		earlier, then := h.allRows(), h.current()
		h.randomWrites(1 + h.rnd.IntN(10))
		var want Difference
		for key, e := range then {
			if h.current()[key] == e {
				want.Unchanged++
			} else {
				want.Written++
			}
		}
		for key := range h.current() {
			if then[key] == nil {
				want.Deleted++
			}
		}
		h.beginReplace(1)
		bounds, before := []string{"k", "k" + string(h.key()), "l", "m"}, len(h.rows.log)
		var got Difference
		for _, i := range h.rnd.Perm(len(bounds) - 1) {
			d, err := h.replace(1, pageOf(earlier, bounds[i], bounds[i+1]))
			h.expect(err, nil)
			got.Written, got.Deleted = got.Written+d.Written, got.Deleted+d.Deleted
			got.Unchanged += d.Unchanged
		}
		if now := h.allRows(); !maps.Equal(now, earlier) || fmt.Sprint(got) != fmt.Sprint(want) {
			t.Fatalf("seed %d: got %q and %v, want %q and %v", seed, now, got, earlier, want)
		}
		written := slices.DeleteFunc(slices.Clone(h.rows.log[before:]), func(c procedure.Change) bool {
			return !bytes.HasPrefix(c.Key, KeyRow(kv.KeyspaceHead("test"), nil))
		})
		if int64(len(written)) != want.Written+want.Deleted {
			t.Fatalf("seed %d: %d key rows were written for %v", seed, len(written), want)
		}
	}
}

func TestReplaceDeletesManyRowsInSeveralRequests(t *testing.T) {
	t.Parallel()
	h := newHarness(t, 0)
	for i := range 30 {
		key := fmt.Appendf(nil, "%02d%30000s", i, "")
		h.expect(h.execute(&pb.PutRequest{Key: key}, &pb.PutResponse{}), nil)
	}
	wanted := map[string]string{}
	for _, key := range []string{"01", "15", "99"} {
		r := KeyContent(&mvccpb.KeyValue{Key: []byte(key)})
		wanted[string(r.Key)], wanted["n"+key] = string(r.Value), ""
	}
	h.beginReplace(1)
	requests := 0
	for start := "k"; start != ""; requests++ {
		d, err := h.replace(1, pageOf(wanted, start, "m"))
		h.expect(err, nil)
		start = string(d.Resume)
	}
	if now := h.allRows(); requests < 2 || !maps.Equal(now, wanted) {
		t.Errorf("%d rows after %d requests", len(now), requests)
	}
}

func TestOnlyTheLatestLoadMaySendPages(t *testing.T) {
	t.Parallel()
	h := newHarness(t, 0)
	refused := func(id uint64) {
		t.Helper()
		if _, err := h.replace(id, pageOf(nil, "k", "m")); status.Code(err) != codes.Aborted {
			t.Errorf("a page of load %d: %v", id, err)
		}
	}
	refused(0)
	h.beginReplace(1)
	h.beginReplace(3)
	refused(1)
	h.expect(h.execute(FinishImport(3, 9), &pb.RangeResponse{}), nil)
	refused(3)
}

func TestMalformedPagesAreRejected(t *testing.T) {
	t.Parallel()
	a, b := KeyContent(&mvccpb.KeyValue{Key: []byte("a")}), KeyContent(&mvccpb.KeyValue{Key: []byte("b")})
	page := func(start, end string, rows ...procedure.Row) []byte {
		return (&Page{Start: []byte(start), End: []byte(end), Rows: rows}).Replace(1)
	}
	good := page("k", "m", a, b)
	for name, request := range map[string][]byte{
		"includes the head": page("", "m"),
		"includes names":    page("k", "o"),
		"empty span":        page("l", "l"),
		"unsorted":          page("k", "m", b, a),
		"repeated":          page("k", "m", a, a),
		"before the span":   page("kb", "m", a),
		"after the span":    page("k", "kb", b),
		"empty key":         page("k", "m", KeyContent(&mvccpb.KeyValue{})),
		"empty value":       page("k", "m", procedure.Row{Key: a.Key}),
		"short lease ID":    page("k", "m", procedure.Row{Key: []byte("l1"), Value: []byte{5}}),
		"truncated":         good[:len(good)-1],
		"no span":           good[:1],
	} {
		if _, err := (Interpreter{}).Parse(kv.KeyspaceHead("test"), request); !errors.Is(err, errMalformed) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// fork applies Interpreter.Fork, as a recovery does.
func (h *harness) fork(at hlc.Timestamp, hold bool) int64 {
	h.t.Helper()
	key := kv.KeyspaceHead("test")
	old, _ := h.rows.Get(key)
	value, err := h.interp.Fork(old, at, hold)
	h.expect(err, nil)
	h.rows.at = at
	h.rows.log = append(h.rows.log, procedure.Change{Key: key, Value: value, Version: at})
	head, err := DecodeHead(value)
	h.expect(err, nil)
	return head.Revision
}

const someMillis = 1_799_572_500_000

func TestForkedKeyspaceContinuesFromTheClock(t *testing.T) {
	t.Parallel()
	h := newHarness(t, 0)
	h.randomWrites(20)
	last, forked := h.revision(), h.fork(hlc.New(someMillis, 3), false)
	if forked < someMillis*1000 || forked >= 1<<53 {
		t.Fatalf("revision %d", forked)
	}
	watch := &pb.WatchResponse{}
	h.expect(h.query(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: last + 1}, watch), nil)
	if watch.CompactRevision != forked {
		t.Errorf("a resumed watch got %v", watch)
	}
	h.expect(h.query(&pb.RangeRequest{Key: []byte("a"), Revision: last}, &pb.RangeResponse{}),
		rpctypes.ErrGRPCCompacted)
	for range 20 {
		h.expect(h.execute(&pb.PutRequest{Key: []byte("new")}, &pb.PutResponse{}), nil)
	}
	for i := range int64(20) {
		got := &pb.RangeResponse{}
		h.expect(h.query(&pb.RangeRequest{Key: []byte("new"), Revision: forked + i}, got), nil)
		if i == 0 && len(got.Kvs) > 0 || i > 0 && got.Kvs[0].Version != i {
			t.Errorf("%d revisions after the fork: %v", i, got)
		}
		h.expect(h.query(&pb.WatchCreateRequest{Key: []byte("new"), StartRevision: forked + i}, watch), nil)
		if int64(len(watch.Events)) != 20-max(i-1, 0) {
			t.Errorf("a watch from %d revisions after the fork got %d events", i, len(watch.Events))
		}
	}
}

func TestForkBlocksAHeldOrHalfLoadedKeyspace(t *testing.T) {
	t.Parallel()
	for _, hold := range []bool{true, false} {
		h := newHarness(t, 0)
		if !hold {
			h.beginReplace(1)
		}
		h.fork(hlc.New(someMillis, 0), hold)
		if err := h.execute(FinishImport(1, 9), &pb.RangeResponse{}); status.Code(err) != codes.Aborted {
			t.Errorf("hold %v: the earlier load finished with %v", hold, err)
		}
		err := h.query(&pb.RangeRequest{Key: []byte("a")}, &pb.RangeResponse{})
		if status.Code(err) != codes.Unavailable {
			t.Errorf("hold %v: a read returned %v", hold, err)
		}
	}
}

// Each restore of one backup must start above what the previous restore has reached since.
func TestRevisionAheadOfTheClockDoesNotRepeat(t *testing.T) {
	t.Parallel()
	backup := Head{Revision: 1<<60 + 5, Compacted: 1 << 60, Since: hlc.New(someMillis, 0)}
	first := backup.UnusedRevision(hlc.New(someMillis+1000, 0))
	second := backup.UnusedRevision(hlc.New(someMillis+2000, 0))
	if first-backup.Compacted < 1_000_000 || second-first < 1_000_000 {
		t.Errorf("revisions %d and %d, one and two seconds after %d", first, second, backup.Compacted)
	}
}
