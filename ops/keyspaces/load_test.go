package keyspaces_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// node is a cluster of one node, with an etcd client for one of its keyspaces.
type node struct {
	bubble.Etcd
	t    *testing.T
	ctx  context.Context
	c    *client.Client
	site *bubble.Site
	name string
}

// use returns clients for a keyspace.
func use(t *testing.T, site *bubble.Site, name string) *node {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return &node{site.Tools.Etcd(site.IPs()[0], name), t, ctx, site.Client(), site, name}
}

func (n *node) put(key string, lease int64) int64 {
	n.t.Helper()
	r, err := n.Put(n.ctx, &pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: lease})
	must(n.t, err)
	return r.Header.Revision
}

func (n *node) grant(id int64) {
	n.t.Helper()
	_, err := n.LeaseGrant(n.ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600})
	must(n.t, err)
}

func (n *node) keepAlive(id int64) (ttl int64, err error) {
	s, err := n.LeaseKeepAlive(n.ctx)
	must(n.t, err)
	must(n.t, s.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	r, err := s.Recv()
	return r.GetTTL(), err
}

// list returns the keys as a client sees them, and their number according to the count cache.
func (n *node) list() string {
	n.t.Helper()
	all, err := n.Range(n.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	must(n.t, err)
	count, err := n.Range(n.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	must(n.t, err)
	one, err := n.Range(n.ctx, &pb.RangeRequest{Key: []byte("changed")}) // uses the row cache
	must(n.t, err)
	return fmt.Sprint(all.Kvs, count.Count, one.Kvs)
}

// watch opens a watch and half-closes its stream, like the JSON gateway.
func (n *node) watch(from int64) pb.Watch_WatchClient {
	n.t.Helper()
	s, err := n.Watch(n.ctx)
	must(n.t, err)
	must(n.t, s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from},
	}}))
	must(n.t, s.CloseSend())
	_, err = s.Recv()
	must(n.t, err)
	return s
}

func (n *node) export() []rows.Row {
	n.t.Helper()
	start, end := keyspaces.Span(n.name)
	span := bulk.ExportOptions{Start: start, End: end}
	list, err := rows.Collect(bulk.Export(n.ctx, friend.Of(n.c), span))
	must(n.t, err)
	return list
}

func (n *node) load(list []rows.Row, o keyspaces.Options) keyspaces.Result {
	n.t.Helper()
	r, err := keyspaces.Load(n.ctx, n.c, rows.FromSlice(list), o)
	must(n.t, err)
	return r
}

// settings applies a change, and returns the resulting settings.
func (n *node) settings(change *metapb.KeyspaceSettings) *metapb.KeyspaceSettings {
	n.t.Helper()
	now := &metapb.KeyspaceSettings{}
	_, err := keyspaces.Call(n.ctx, n.c, &kv.Request{
		Verb: kv.VerbRun, Flags: kv.FlagCreate, Key: kv.KeyspaceHead(n.name), Value: model.Encode(change),
	}, now)
	must(n.t, err)
	return now
}

// interrupted fails in place of the row with a key, once everything before it has been applied.
type interrupted struct {
	rows.Iterator
	at    []byte
	ready <-chan struct{}
}

var errInterrupted = errors.New("interrupted")

func (i interrupted) Next() (rows.Row, error) {
	row, err := i.Iterator.Next()
	if err == nil && bytes.Equal(row.Key, i.at) {
		<-i.ready
		return rows.Row{}, errInterrupted
	}
	return row, err
}

func TestLoad(t *testing.T) {
	for name, test := range map[string]func(*testing.T, *node){
		"in-place": loadsInPlace, "clone": clones, "resume": resumes, "clear": clears,
		"compactor": keepsTheCompactorKey, "short": keepsRevisionsShortAndRising,
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) { test(t, use(t, w.Site("a", 1), name)) })
		})
	}
}

func loadsInPlace(t *testing.T, n *node) {
	n.grant(7)
	n.put("changed", 7)
	n.put("deleted", 0)
	n.put("same", 0)
	backup, want := n.export(), n.list()
	n.put("changed", 0)
	_, err := n.DeleteRange(n.ctx, &pb.DeleteRangeRequest{Key: []byte("deleted")})
	must(t, err)
	n.grant(8)
	n.put("new", 8)
	last := n.put("newer", 0)
	later := n.list()

	_, err = keyspaces.Load(n.ctx, n.c, rows.FromSlice(backup), keyspaces.Options{})
	if !errors.Is(err, keyspaces.ErrNotEmpty) {
		t.Errorf("without Replace: %v", err)
	}
	dry := n.load(backup, keyspaces.Options{Replace: true, DryRun: true})
	if dry.Written != 2 || dry.Deleted != 2 || dry.Unchanged != 1 || dry.Leases != 1 || n.list() != later {
		t.Errorf("dry run: %+v, and then %s", dry, n.list())
	}
	for round := range 2 {
		open, clock := n.watch(0), time.Now().UnixMicro()
		r := n.load(backup, keyspaces.Options{Replace: true})
		if r.Revision <= last+1 || r.Revision < clock-time.Minute.Microseconds() || n.list() != want {
			t.Fatalf("revision %d after %d, with %s, want %s", r.Revision, last, n.list(), want)
		}
		if dry.Revision = r.Revision; round == 0 && r != dry {
			t.Errorf("got %+v, but the dry run %+v", r, dry)
		}
		for _, s := range []pb.Watch_WatchClient{open, n.watch(last + 1)} {
			if got, err := s.Recv(); err != nil || got.CompactRevision != r.Revision || len(got.Events) > 0 {
				t.Errorf("a watch from before the load got %v, %v", got, err)
			}
			if _, err := s.Recv(); !errors.Is(err, io.EOF) {
				t.Errorf("the stream of a cancelled watch ended with %v", err)
			}
		}
		fresh := n.watch(r.Revision + 1)
		last = n.put("next", 0)
		if got, err := fresh.Recv(); err != nil || len(got.Events) != 1 || last != r.Revision+1 {
			t.Errorf("revision %d: a new watch got %v, %v", last, got, err)
		}
	}
	if ttl, err := n.keepAlive(8); ttl != 0 || err != nil {
		t.Errorf("a lease that the backup lacks has TTL %d, %v", ttl, err)
	}
	lease, err := n.LeaseTimeToLive(n.ctx, &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
	if err != nil || lease.GrantedTTL != 600 || len(lease.Keys) != 1 {
		t.Errorf("the restored lease is %v, %v", lease, err)
	}
}

func clones(t *testing.T, n *node) {
	n.settings(&metapb.KeyspaceSettings{QuotaBytes: new(int64(1 << 30)), KeepSeconds: new(int64(90))})
	n.grant(7)
	last := n.put("changed", 7)
	backup, clone := n.export(), use(t, n.site, "clone-2")
	if r := n.load(backup, keyspaces.Options{Name: clone.name, DryRun: true}); r.Written != 1 {
		t.Errorf("dry run: %+v", r)
	}
	low := keyspaces.Options{Name: clone.name, Revision: last - 1}
	if _, err := keyspaces.Load(n.ctx, n.c, rows.FromSlice(backup), low); err == nil {
		t.Error("a revision below the data's was accepted")
	}
	if s, err := keyspaces.Stat(n.ctx, n.c, clone.name); err != nil || s.Exists {
		t.Errorf("before the load: %+v, %v", s, err)
	}
	if r := n.load(backup, keyspaces.Options{Name: clone.name, Revision: 500}); r.Revision != 500 {
		t.Errorf("got %+v", r)
	}
	s := clone.settings(&metapb.KeyspaceSettings{})
	if clone.list() != n.list() || s.GetQuotaBytes() != 1<<30 || s.GetKeepSeconds() != 90 {
		t.Errorf("the clone has %s and %v", clone.list(), s)
	}
}

func resumes(t *testing.T, n *node) {
	n.grant(8)
	n.put("old", 8)
	contents := []procedure.Row{model.HeadContent(9)}
	for i := range keyspaces.PageRows + 2 {
		contents = append(contents, key(fmt.Sprintf("%04d", i), 5, 7))
	}
	backup, applied := stored(n.name, append(contents, model.LeaseContent(7, 600))...), make(chan struct{})
	source := interrupted{rows.FromSlice(backup), backup[keyspaces.PageRows+2].Key, applied}
	done := sync.OnceFunc(func() { close(applied) })
	defer context.AfterFunc(n.ctx, done)()
	_, err := keyspaces.Load(n.ctx, n.c, source,
		keyspaces.Options{Replace: true, Progress: func(keyspaces.Result) { done() }})
	if !errors.Is(err, errInterrupted) {
		t.Fatal(err)
	}

	_, read := n.Range(n.ctx, &pb.RangeRequest{Key: []byte("0000")})
	_, write := n.Put(n.ctx, &pb.PutRequest{Key: []byte("k")})
	_, renew := n.keepAlive(7) // which is not loaded yet
	for _, err := range []error{read, write, renew} {
		if status.Code(err) != codes.Unavailable {
			t.Errorf("half restored: read %v, write %v, keep-alive %v", read, write, renew)
		}
	}
	half := rows.FromSlice(n.export())
	_, err = keyspaces.Load(n.ctx, n.c, half, keyspaces.Options{Name: "other"})
	if !errors.Is(err, keyspaces.ErrIncomplete) {
		t.Errorf("a backup of a half restored keyspace: %v", err)
	}

	r := n.load(backup, keyspaces.Options{Replace: true})
	if r.Unchanged != keyspaces.PageRows || r.Written != 2 || r.Deleted != 1 {
		t.Errorf("the resumed load: %+v", r)
	}
	// Besides the head, each key has three rows, and the lease has one.
	if now := n.export(); len(now) != 2+3*(keyspaces.PageRows+2) ||
		slices.ContainsFunc(now, func(r rows.Row) bool { return bytes.HasSuffix(r.Key, []byte("old")) }) {
		t.Errorf("the keyspace has %d rows", len(now))
	}
}

// The compactor's key stays if the source lacks it, whichever keys surround it. Otherwise it is
// restored and cleared like any other.
func keepsTheCompactorKey(t *testing.T, n *node) {
	n.put("first", 0)
	for _, keys := range [][]string{nil, {"/a"}, {keyspaces.CompactorKey + "\x00"}, {"/a", "z"}} {
		contents := []procedure.Row{model.HeadContent(9)}
		for _, k := range keys {
			contents = append(contents, key(k, 5, 0))
		}
		for _, k := range []string{"/b", keyspaces.CompactorKey, keyspaces.CompactorKey + "\x00", "y"} {
			n.put(k, 0)
		}
		n.load(stored(n.name, append(contents, model.LeaseContent(7, 600))...),
			keyspaces.Options{Replace: true})
		all, err := n.Range(n.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		must(t, err)
		var got []string
		for _, kv := range all.Kvs {
			got = append(got, string(kv.Key))
		}
		want := slices.Sorted(slices.Values(append(keys, keyspaces.CompactorKey)))
		if !slices.Equal(got, want) {
			t.Errorf("the keyspace has %q, want %q", got, want)
		}
	}
	backup, want := n.export(), n.list()
	n.put(keyspaces.CompactorKey, 0)
	if n.load(backup, keyspaces.Options{Replace: true}); n.list() != want {
		t.Errorf("the keyspace has %s, want %s", n.list(), want)
	}
	r, err := keyspaces.Clear(n.ctx, n.c, keyspaces.Options{Name: n.name, Replace: true})
	if err != nil || r.Deleted != 3 {
		t.Errorf("clearing returned %+v, %v", r, err)
	}
}

func clears(t *testing.T, n *node) {
	n.grant(7)
	last := n.put("k", 7)
	r, err := keyspaces.Clear(n.ctx, n.c, keyspaces.Options{Name: n.name, Replace: true})
	if err != nil || r.Deleted != 1 || r.Revision <= last {
		t.Fatalf("%+v, %v", r, err)
	}
	if s, err := keyspaces.Stat(n.ctx, n.c, n.name); err != nil || s.Exists || s.Used || s.Loading {
		t.Errorf("%+v, %v", s, err)
	}
	_, err = keyspaces.Load(n.ctx, n.c, rows.FromSlice(n.export()), keyspaces.Options{})
	if !errors.Is(err, keyspaces.ErrNotFound) {
		t.Errorf("a backup of a deleted keyspace: %v", err)
	}
}

// Lua clients round numbers to 14 digits.
func keepsRevisionsShortAndRising(t *testing.T, n *node) {
	last := n.put("k", 0)
	backup := n.export()
	for i, step := range []struct {
		keyspaces.Options
		short bool
	}{
		{keyspaces.Options{ShortRevisions: true}, true},
		{keyspaces.Options{ShortRevisions: true}, true},
		{keyspaces.Options{SameCluster: true}, true},
		{keyspaces.Options{SameCluster: true}, true},
		{keyspaces.Options{Revision: 9e13}, true},
		{keyspaces.Options{SameCluster: true}, true},
		{keyspaces.Options{SameCluster: true, Name: "short-copy"}, true},
		{keyspaces.Options{}, false}, // also what earlier releases do
		{keyspaces.Options{SameCluster: true}, false},
		{keyspaces.Options{ShortRevisions: true}, false},
		{keyspaces.Options{SameCluster: true, Name: "long-copy"}, false},
	} {
		step.Replace = true
		got := n.load(backup, step.Options).Revision
		if got <= last+1 || (got < 1e14) != step.short {
			t.Errorf("step %d: revision %d follows %d", i, got, last)
		}
		last = n.put("k", 0)
	}
	got := n.load(stored("gone", model.HeadContent(5)),
		keyspaces.Options{SameCluster: true, Name: "copy-of-gone"}).Revision
	if got <= last {
		t.Errorf("the copy of a lost keyspace is at revision %d, want more than %d", got, last)
	}
}
