package interleave

import (
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/history"
)

func apiWriters() []action {
	return []action{
		{"api commit", apiCommit}, {"api txn", apiTxn}, {"api session put", apiSessionPut},
		{"api repeated add", apiRepeatedAdd},
	}
}

func apiReaders() []action {
	return []action{
		{"api read", apiRead}, {"api batch read", apiRead}, {"api pages", apiPages}, {"api view", apiView},
	}
}

func (c *call) api() apipb.KVClient { return apipb.NewKVClient(pick(c.apiConns)) }

func (c *call) apiSpan() *apipb.Span {
	start, end := spanOf(c.keys)
	return &apipb.Span{Start: start, End: end}
}

// newAPIRead returns a request for some keys or the burst's span, and the keys that it covers.
func (c *call) newAPIRead() (*apipb.ReadRequest, []string) {
	if chance(0.4) {
		return &apipb.ReadRequest{Spans: []*apipb.Span{c.apiSpan()}, Reverse: chance(0.3)}, c.keys
	}
	keys := some(c.keys)
	if chance(0.3) {
		keys = []string{c.key}
	}
	return &apipb.ReadRequest{Keys: asBytes(keys)}, keys
}

func addAPIRows(o *history.Op, keys []string, rows []*apipb.Row) {
	for _, key := range keys {
		r := history.Row{Key: key, Absent: true}
		if i := slices.IndexFunc(rows, func(r *apipb.Row) bool { return string(r.Key) == key }); i >= 0 {
			r = history.Row{Key: key, Value: string(rows[i].Value), Version: rows[i].Version}
		}
		o.Reads = append(o.Reads, r)
	}
}

// readInBatch sends a read twice in one batch, and returns one of the responses, or nil.
func (c *call) readInBatch(request *apipb.ReadRequest) *apipb.ReadResponse {
	read := &apipb.BatchCall{Request: &apipb.BatchCall_Read{Read: request}}
	stream, err := apipb.NewBatchKVClient(pick(c.apiConns)).Batch(c.ctx,
		&apipb.BatchRequest{Calls: []*apipb.BatchCall{read, read}})
	for err == nil {
		var r *apipb.BatchResponse
		if r, err = stream.Recv(); len(r.GetResults()) > 0 {
			return pick(r.Results).GetRead()
		}
	}
	return nil
}

// readAPI records a read, and returns nil if it has failed.
func (c *call) readAPI(kind string) (*apipb.ReadRequest, *history.Op) {
	o := c.native.Begin(kind, history.Strict)
	request, keys := c.newAPIRead()
	var response *apipb.ReadResponse
	if kind == "api batch read" {
		response = c.readInBatch(request)
	} else {
		response, _ = c.api().Read(c.ctx, request)
	}
	if response == nil || response.Cursor != "" {
		return nil, nil
	}
	addAPIRows(o, keys, response.Rows)
	o.Snapshot = response.Snapshot
	c.record(o, history.Succeeded)
	return request, o
}

func apiRead(c *call) { c.readAPI(c.kind) }

// commitAPI adds writes to a request, and records it. Its puts belong to the session, if that is not 0.
func (c *call) commitAPI(o *history.Op, request *apipb.CommitRequest, session uint64) {
	o.Writes = c.plan(some(c.registers()))
	for _, w := range o.Writes {
		write := &apipb.Write{Key: []byte(w.Key), Operation: &apipb.Write_Put{Put: []byte(w.Value)}}
		if w.Absent {
			write.Operation = &apipb.Write_Delete{Delete: true}
		} else if session != 0 {
			write.Lifetime = &apipb.Write_Session{Session: session}
		}
		request.Writes = append(request.Writes, write)
	}
	o.Writes = append(o.Writes, addInRequest(request, c.mayAdd())...)
	if chance(0.5) {
		request.RequestId, request.Issued = c.value(), max(request.Snapshot, c.newestSeen(c.key).Version)
		request.SingleUseId = request.Issued != 0 && chance(0.7)
	}
	var trailer metadata.MD
	response, err := c.api().Commit(c.ctx, request, grpc.Trailer(&trailer))
	setVersion(o.Writes, response.GetVersion())
	if err != nil && slices.Contains(trailer.Get("flotilla-maybe-applied"), "false") {
		c.record(o, history.Refused)
	} else {
		c.record(o, unknownIf(err))
	}
}

func apiCommit(c *call) { c.commitAPI(c.begin(history.Strict), &apipb.CommitRequest{}, 0) }

func apiTxn(c *call) {
	request, read := c.readAPI("api read")
	if read == nil {
		return
	}
	o := c.begin(history.Strict)
	o.Reads, o.Snapshot = read.Reads, read.Snapshot
	commit := &apipb.CommitRequest{Snapshot: o.Snapshot, ReadKeys: request.Keys, ReadSpans: request.Spans}
	c.commitAPI(o, commit, 0)
}

// apiSessionPut leaves its session to expire.
func apiSessionPut(c *call) {
	if s, err := c.api().CreateSession(c.ctx, &apipb.CreateSessionRequest{TtlMs: 1000}); err == nil {
		c.commitAPI(c.begin(history.Strict), &apipb.CommitRequest{}, s.Session)
	}
}

func apiWatch(c *call) {
	after, rows := c.watchStart(), []history.Row(nil)
	stream, err := c.api().Watch(c.ctx, &apipb.WatchRequest{Span: c.apiSpan(), After: after})
	for err == nil {
		var r *apipb.WatchResponse
		r, err = stream.Recv()
		for _, e := range r.GetEvents() {
			rows = append(rows, history.Row{
				Key: string(e.Key), Value: string(e.Value), Version: e.Version, Absent: e.Deleted,
				Expires: int64(e.ExpiresMs),
			})
		}
		if r.GetVersion() != 0 {
			c.recordBatch(rows, after, r.Version)
			after, rows = r.Version, nil
		}
	}
}
