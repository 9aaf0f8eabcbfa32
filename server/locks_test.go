package server

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/conformance"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestLocksConform(t *testing.T) {
	t.Parallel()
	conformance.Locks(t, startNode(t, nil, stableLeases).open(t))
}

func holdLock(t *testing.T, c *client.Client, name string) (*client.Session, *recipes.Held) {
	t.Helper()
	session, err := c.NewSession(t.Context(), time.Hour)
	noErrors(t, err)
	held, err := recipes.NewMutex(c, []byte(name)).Lock(t.Context(), session)
	noErrors(t, err)
	return session, held
}

// marksOf returns the marks of the rows that a request for a prefix returns.
func marksOf(t *testing.T, c *client.Client, r kv.Request, prefix string) string {
	t.Helper()
	r.Key = kv.UserKey(nil, []byte(prefix))
	r.End = kv.PrefixEnd(r.Key)
	resp, err := friend.Of(c).Do(t.Context(), &r)
	if err != nil || resp.Code != kv.CodeOK {
		t.Fatal(resp, err)
	}
	var all []rows.Marks
	for _, row := range resp.Rows {
		all = append(all, row.Marks)
	}
	for row, rest, err := rows.Cut(resp.Value); err == nil; row, rest, err = rows.Cut(rest) {
		all = append(all, row.Marks)
	}
	return fmt.Sprint(all)
}

// The previous release can decode neither a stored mark, nor one in an export.
func TestMarksAreStoredOnlyAfterTheUpgrade(t *testing.T) {
	t.Parallel()
	r := startVersion(t, version.RowMarks-1, nil)
	r.end()
	r = startVersion(t, version.RowMarks, r)
	c := r.open(t)
	_, before := holdLock(t, c, "before")
	wait.NoError(t, "the upgrade to be finalized", func() error {
		return errOf(r.n.admin.Finalize(t.Context(), &adminpb.FinalizeRequest{}))
	})
	r.at(t, version.RowMarks)
	_, after := holdLock(t, c, "after")
	for _, each := range []struct {
		request      kv.Request
		prefix, want string
	}{
		{kv.Request{Verb: kv.VerbScan}, "before/", "[0 0]"},
		{kv.Request{Verb: kv.VerbScan}, "after/", "[1 3]"},
		{kv.Request{Verb: kv.VerbExport}, "after/", "[0 0]"},
		{kv.Request{Verb: kv.VerbExport, Expect: kv.WithMarks}, "after/", "[1 3]"},
	} {
		if got := marksOf(t, c, each.request, each.prefix); got != each.want {
			t.Errorf("a %v of %s has the marks %s, want %s", each.request.Verb, each.prefix, got, each.want)
		}
	}
	noErrors(t, before.Unlock(t.Context()), after.Unlock(t.Context()))
}

func lockCalls(t *testing.T, value string) context.Context {
	if value == "" {
		return t.Context()
	}
	return metadata.AppendToOutgoingContext(t.Context(), "flotilla-lock-calls", value)
}

func TestTheAPIKeepsLocksApartFromData(t *testing.T) {
	t.Parallel()
	r, api := apiNode(t)
	c := r.open(t)
	_, held := holdLock(t, c, "cart/7")
	for _, name := range []string{"order/lines/7", "order/line-items/7", "order/line/7"} {
		holdLock(t, c, name)
	}
	before := api.write(putOf("cart/7/pears", "1"))
	within := &apipb.Span{Start: []byte("cart/7/line"), End: append(held.Key(), 0)}
	for _, each := range []struct {
		header string
		span   *apipb.Span
		want   int
	}{
		{"", prefixOf("cart/"), 1}, {"none", prefixOf("cart/"), 1}, {"", within, 2}, {"none", within, 2},
		{"", prefixOf("cart/7/line/"), 1}, {"none", prefixOf("cart/7/line/"), 0},
		{"", prefixOf("order/lines/"), 0}, {"", prefixOf("order/line-items/"), 0},
		{"", prefixOf("order/line/7"), 0},
	} {
		got, err := api.Read(lockCalls(t, each.header), &apipb.ReadRequest{Spans: []*apipb.Span{each.span}})
		if err != nil || len(got.Rows) != each.want {
			t.Errorf("with the header %q, %v has the rows %v: %v", each.header, each.span, got, err)
		}
	}
	api.expect(http.StatusBadRequest, "PUT", "/v1/keys/cart/7/line", "1 1")
	api.expect(http.StatusBadRequest, "DELETE", "/v1/keys/"+string(held.Key()), "")
	commit := func(header, key string) apipb.Code {
		return codeOf(api.Commit(lockCalls(t, header), &apipb.CommitRequest{
			Writes: []*apipb.Write{putOf(key, "1 1")},
		}))
	}
	if a, b := commit("none", "cart/7/line"), commit("x", "k"); a != apipb.Code_INVALID_ARGUMENT || a != b {
		t.Errorf("a put of the ticket key returned %v, and a malformed header %v", a, b)
	}
	noErrors(t, errOf(api.DeleteRange(t.Context(), &apipb.DeleteRangeRequest{Span: prefixOf("cart/")})),
		c.Txn(t.Context(), held.Check))

	batch, err := api.Batch(lockCalls(t, "1,2"), &apipb.BatchRequest{Calls: []*apipb.BatchCall{
		commitCall(putOf("batch/0/line", "")), commitCall(putOf("batch/1/line", "")),
		commitCall(putOf("batch/2/data", "")),
	}})
	for err == nil {
		_, err = batch.Recv()
	}
	if got := marksOf(t, c, kv.Request{Verb: kv.VerbScan}, "batch/"); got != "[0 1 0]" {
		t.Errorf("the writes of a batch have the marks %s: %v", got, err)
	}

	// A lock of the previous release must be able to join the queue, and to watch it.
	watch, err := api.Watch(t.Context(), &apipb.WatchRequest{Span: prefixOf("cart/7/line/"), After: before})
	noErrors(t, err, held.Unlock(t.Context()))
	for seen := false; !seen; {
		got, err := watch.Recv()
		noErrors(t, err)
		seen = len(got.Events) > 0
	}
}

// A lock of the previous release writes no marked key but the ticket key, which it has read.
func TestACommitWithoutTheHeaderCanOnlyJoinALock(t *testing.T) {
	t.Parallel()
	r, api := apiNode(t)
	c := r.open(t)
	_, held := holdLock(t, c, "cart/7")
	ticket, holder := []byte("cart/7/line"), held.Key()
	got, err := api.Read(t.Context(), &apipb.ReadRequest{Keys: [][]byte{ticket}})
	noErrors(t, err)
	commit := func(w *apipb.Write, read ...[]byte) apipb.Code {
		return codeOf(api.Commit(t.Context(), &apipb.CommitRequest{
			Writes: []*apipb.Write{w}, Snapshot: got.Snapshot, ReadKeys: read,
			ReadSpans: []*apipb.Span{prefixOf("cart/7/line")},
		}))
	}
	for _, key := range [][]byte{ticket, holder} {
		deletion := &apipb.Write{Key: key, Operation: &apipb.Write_Delete{Delete: true}}
		for _, w := range []*apipb.Write{deletion, putOf(string(key), "1 1")} {
			if code := commit(w, holder); code != apipb.Code_INVALID_ARGUMENT {
				t.Fatalf("%v returned %v", w, code)
			}
		}
	}
	if code := commit(putOf(string(ticket), string(got.Rows[0].Value)), ticket); code != 0 {
		t.Errorf("a put of the ticket key that was read returned %v", code)
	}
	noErrors(t, held.Unlock(t.Context()))
}

// Tickets outrun the cluster's time while that stands still, as after a clock has jumped back.
func TestARangeDeletionNeverLowersAToken(t *testing.T) {
	t.Parallel()
	c, ctx := startNode(t, nil, stableLeases).open(t), t.Context()
	ahead := time.Now().Add(time.Hour)
	noErrors(t, c.Txn(ctx, func(tx *client.Tx) error {
		friend.Static[client.Client]().WriteLock(tx)
		tx.Put([]byte("job/lock/line"), fmt.Appendf(nil, "%d %[1]d temporary", ahead.UnixMicro()))
		tx.Put([]byte("job/election/line"), fmt.Appendf(nil, "%d %[1]d", ahead.UnixMilli()))
		return nil
	}), errOf(c.DeletePrefix(ctx, []byte("job/"))))
	session, held := holdLock(t, c, "job/lock")
	leader, err := recipes.NewElection(c, []byte("job/election")).Campaign(ctx, session, nil)
	noErrors(t, err)
	if held.Token() <= ahead.UnixMicro() || leader.Term() <= ahead.UnixMilli() {
		t.Errorf("the token %d or the term %d has gone back", held.Token(), leader.Term())
	}
}

func TestOnlyItsOwnerOrAnAdministratorUsesASession(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t, map[string]access.Permissions{"": access.Read | access.Write}, withAPI)
	ctx, annAPI, rootAPI := t.Context(), r.apiAs(t, "ann"), r.apiAs(t, "root")
	native, _ := holdLock(t, root, "report")
	remote, err := rootAPI.CreateSession(ctx, &apipb.CreateSessionRequest{TtlMs: 60_000})
	noErrors(t, err)
	own, _ := holdLock(t, ann, "own")
	attach := func(ids ...uint64) (r *apipb.CommitRequest) {
		r = &apipb.CommitRequest{}
		for i, id := range ids {
			r.Writes = append(r.Writes, putOf(fmt.Sprint("attached", i), ""))
			r.Writes[i].Lifetime = &apipb.Write_Session{Session: id}
		}
		return r
	}
	for _, id := range []uint64{uint64(native.ID()), remote.Session} {
		request, row, ttl := &apipb.SessionRequest{Session: id}, kv.SessionKey(id), kv.TTLLimit(time.Hour)
		noErrors(t, errOf(rootAPI.KeepAlive(ctx, request))) // the node now remembers the session
		for i, code := range []apipb.Code{
			codeOf(annAPI.KeepAlive(ctx, request)), codeOf(annAPI.EndSession(ctx, request)),
			codeOf(annAPI.Commit(ctx, attach(id))), codeOf(annAPI.Commit(ctx, attach(uint64(own.ID()), id))),
		} {
			if code != apipb.Code_PERMISSION_DENIED {
				t.Errorf("API call %d returned %v", i, code)
			}
		}
		for _, request := range []kv.Request{
			{Verb: kv.VerbKeepAlive, Key: row, Limit: ttl},
			{Verb: kv.VerbPut, Key: row, Limit: ttl, Expected: []byte("root")},
			{Verb: kv.VerbDelete, Key: row},
			{Verb: kv.VerbReserve, Key: row, Ticket: 1},
			{Verb: kv.VerbAtomic, Ops: []kv.Op{{Key: kv.AttachedKey(id, []byte(" k"))}}},
		} {
			if resp, err := friend.Of(ann).Do(ctx, &request); err != nil || resp.Code != kv.CodeDenied {
				t.Errorf("a %v returned %+v, %v", request.Verb, resp, err)
			}
		}
		if _, err := ann.EndSession(ctx, client.SessionID(id)); !errors.Is(err, client.ErrDenied) {
			t.Errorf("EndSession returned %v", err)
		}
	}
	request := &apipb.SessionRequest{Session: uint64(own.ID())}
	noErrors(t, errOf(annAPI.KeepAlive(ctx, request)), errOf(rootAPI.KeepAlive(ctx, request)),
		errOf(annAPI.Commit(ctx, attach(request.Session))), errOf(root.EndSession(ctx, own.ID())))
}
