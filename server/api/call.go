package api

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/fairshare"
	"github.com/flotilla-kv/flotilla/server/kvservice"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// runner is the embedded client, acting for one caller; see client/remote.go.
type runner interface {
	Do(context.Context, *kv.Request) (kv.Response, error)
	Txn(context.Context, func(*client.Tx) error) error
	ViewAt(context.Context, client.Version, func(client.Reader) error) error
	CommitRemote(context.Context, *plumbing.RemoteTxn, func(*client.Tx) error) (
		client.Version, func() plumbing.Retry, error)
	CreateSession(ctx context.Context, ttl time.Duration, name, process string) (
		client.SessionID, error)
	KeepAlive(context.Context, client.SessionID, time.Duration) (time.Duration, error)
	EndSession(context.Context, client.SessionID) (plumbing.EndedSession, error)
	Sessions(*client.Tx, []client.SessionID) (map[client.SessionID]*client.Session, error)
}

// transport sends the messages of a response stream.
type transport interface {
	encode(proto.Message) ([]byte, error)
	// join appends an encoded BatchResponse to another, and returns one with the results of both.
	join(first, second []byte) []byte
	// transmit sends an encoded message. If it is the last, it may be sent with the stream's end.
	transmit(data []byte, last bool) error
}

// send sends a message of a watch.
func (c *call) send(m proto.Message) error {
	data, err := c.stream.encode(m)
	if err != nil {
		return err
	}
	return c.stream.transmit(data, false)
}

// call is a call in progress, on either transport.
type call struct {
	s      *Server
	m      *method
	ctx    context.Context
	conn   *connection
	client *activity.Client
	from   *peer.Peer
	caller *access.Caller // nil is unrestricted
	began  time.Duration
	http2  bool // it is an HTTP request of that version

	timeout time.Duration // that the caller has chosen; 0 if none
	stream  transport     // set if the response is a stream
	claim   *membudget.Claim
	env     meteredEnv         // set by start
	runner  runner             // set by start
	cancel  context.CancelFunc // set by start
	key     []byte             // the first key, for the slow-request log
	keys    int

	// malformed has the errors of the calls of a batch that could not be decoded, by index.
	malformed map[int]error
	// maxReadBytes, if not 0, makes a larger read fail with errOversized.
	maxReadBytes int
	needsTurn    bool // it is a large call of a batch; see membudget.Claim.BeginExecution

	locks     lockCalls
	views     []int // the reads of its request that begin a view; see viewCallsHeader
	inBatchAt int   // its index in its batch

	// overwrittenKeys is the value of overwrittenKeysHeader, if the response has it.
	overwrittenKeys string

	counted, countedInBatch bool // in Config.Port, and in Server.batchCalls

	foreign   bool       // another cluster has issued the request's versions; see cluster.go
	ifDemoted apipb.Code // replaces UNAVAILABLE if the cluster is demoted
	demoted   bool       // the caller should connect again
	sent      bool       // the response's header has been sent
}

// newCall returns a call, for which the caller must call end.
func (s *Server) newCall(ctx context.Context, m *method, from *peer.Peer) *call {
	local := from.LocalAddr.(*muxport.Addr)
	c := &call{
		s: s, m: m, ctx: ctx, from: from, client: local.Client, conn: local.State.(*connection),
		began: s.cfg.Activity.Now(),
	}
	c.client.Begin(1, m.operation)
	c.claim = c.conn.memory.Claim(membudget.Call)
	return c
}

// admit counts an authenticated call, or refuses it if the node has too many.
func (c *call) admit(inBatch bool) error {
	user, limit := c.charged().Owner(), c.s.cfg.Port.CallLimit(maxCalls)
	if user != "" {
		c.claim.SetUser(user)
	}
	const tooMany = "the node has %d calls in progress: send fewer at a time"
	if !c.s.cfg.Port.BeginCall(c.charged(), limit, c.m.path == "keep-alive") {
		return errorf(apipb.Code_OVERLOADED, tooMany, limit)
	}
	c.counted = true
	if !inBatch {
		return nil
	}
	// A few batches that wait for memory must not keep out other calls.
	share := limit * 3 / 4
	if c.countedInBatch = c.s.batchCalls.Acquire(user, share); !c.countedInBatch {
		c.uncount()
		return errorf(apipb.Code_OVERLOADED, tooMany, share)
	}
	return nil
}

// uncount undoes admit. It is idempotent.
func (c *call) uncount() {
	if c.counted {
		c.counted = false
		c.s.cfg.Port.EndCall(c.charged())
	}
	if c.countedInBatch {
		c.countedInBatch = false
		c.s.batchCalls.Add(c.charged().Owner(), -1)
	}
}

// begin authenticates and admits a call. follows has the values of its followsHeader. The caller
// must call end, even after an error.
func (s *Server) begin(
	ctx context.Context, m *method, from *peer.Peer, follows []string,
) (c *call, err error) {
	c = s.newCall(ctx, m, from)
	if err := c.checkFollows(follows); err != nil {
		return c, err
	}
	if s.cfg.Auth == nil {
		return c, c.admit(false)
	}
	switch c.caller, err = s.cfg.Auth.Caller(ctx); {
	case err == nil:
		c.client.Identify(c.caller.Name(), "")
		return c, c.admit(false)
	case status.Code(err) == codes.Unavailable:
		return c, errorf(apipb.Code_UNAVAILABLE, "%s", status.Convert(err).Message())
	}
	why := status.Convert(err).Message()
	switch refusal.Of(err) { // these name the options of the command line
	case refusal.Anonymous:
		why = "not authenticated: present a client certificate, or a token as \"Authorization: Bearer TOKEN\""
	case refusal.NeedsTLS:
		why = "the cluster requires TLS: connect with https://, or with TLS credentials for gRPC"
	}
	return c, errorf(apipb.Code_UNAUTHENTICATED, "%s", why)
}

// start sets the deadline of a valid call, and waits until it may run. It is charged for n native
// requests. Keep-alives pass 0, because a limit must not end a session.
func (c *call) start(n int) error {
	s := c.s
	if c.m.streams() {
		c.claim.EndExecution()
	}
	if c.timeout == 0 && c.isLong() {
		c.ctx, c.cancel = context.WithCancel(c.ctx)
	} else {
		c.ctx, c.cancel = context.WithTimeout(c.ctx, c.timeLimit())
	}
	if n > 0 {
		if err := c.enter(n); err != nil {
			return err
		}
	}
	if !s.isOpen() {
		select {
		case <-s.opened:
		case <-c.ctx.Done():
			return errorf(apipb.Code_UNAVAILABLE, "the node is still starting: try another")
		}
	}
	c.setRunner()
	return nil
}

// timeLimit returns how long the call may run. It answers shortly before the caller gives up, so
// that the caller learns why.
func (c *call) timeLimit() time.Duration {
	if c.timeout == 0 {
		return defaultTimeout
	}
	return c.timeout - min(c.timeout/10, 100*time.Millisecond)
}

func (c *call) setRunner() {
	c.env = meteredEnv{Env: c.s.env, claim: c.claim, maxBytes: c.maxReadBytes}
	env := plumbing.Env(&c.env)
	if c.caller != nil {
		env = callerEnv{env, c.caller}
	}
	// Each transaction counts as a client of its own, because a node that sees one reservation of a
	// client lapse releases the others.
	c.runner = friend.Static[client.Client]().NewTxnRunner(env, rand.Uint64())
}

// charge adds the size of a request or a response to the cost of the caller's calls.
func (c *call) charge(bytes int) {
	if cost := fairshare.Cost(bytes, 0); cost > 0 {
		c.s.cfg.Port.Scheduler.Charge(c.charged().Tenant(), cost)
	}
}

// yield charges a part of a scan, and waits for the caller's next turn.
func (c *call) yield(bytes int) error {
	c.s.cfg.Port.Scheduler.Charge(c.charged().Tenant(), fairshare.Cost(bytes, 0))
	return c.awaitShare(1)
}

// isLong reports whether the call may last as long as its caller waits.
func (c *call) isLong() bool { return c.m.path == "delete-range" || c.m.path == "watch" }

// limitTimeout records the caller's timeout.
func (c *call) limitTimeout(d time.Duration) {
	c.timeout = max(d, 1)
	if !c.isLong() {
		c.timeout = min(c.timeout, maxTimeout)
	}
}

// end releases a call, records its outcome, and returns its error, if any.
func (c *call) end(err error) *apipb.Error {
	c.release()
	return c.conclude(err)
}

// release frees what the call holds.
func (c *call) release() {
	if c.cancel != nil {
		c.cancel()
	}
	c.uncount()
	c.claim.Release()
	c.client.End(1)
}

// conclude records the call's outcome, and returns its error, if any.
func (c *call) conclude(err error) (e *apipb.Error) {
	if err != nil {
		e = errorOf(err)
	}
	demoted := errors.Is(err, client.ErrClusterReplaced)
	if c.demoted = c.demoted || demoted; demoted && !e.GetMaybeApplied() {
		// Clients repeat an unavailable call on a new connection, which may reach the primary.
		e = errorf(cmp.Or(c.ifDemoted, apipb.Code_UNAVAILABLE), "%v", err).pb
	}
	code, rec := e.GetCode(), c.s.cfg.Activity
	c.m.codes[code].Add(1)
	denied := code == apipb.Code_PERMISSION_DENIED || code == apipb.Code_UNAUTHENTICATED
	if denied && c.s.cfg.Auth != nil {
		c.s.cfg.Auth.Refused(c.ctx, c.caller.Name(), c.m.name, e.GetMessage())
	}
	if c.stream != nil { // a watch lasts as long as its caller wants, and a batch's calls are timed
		c.m.operation.Count(c.client, 0, isFailure(code) && code != apipb.Code_UNAVAILABLE)
		return e
	}
	now := rec.Now()
	c.m.operation.Count(c.client, now-c.began, isFailure(code))
	if rec.AdmitSlow(now, now-c.began, code == apipb.Code_OUTCOME_UNKNOWN) {
		var trace reqtrace.Trace
		trace.Enter(reqtrace.Forward, c.began)
		slow := activity.SlowRequest{
			Operation: c.m.operation, Client: c.client, User: c.caller.Name(), Key: c.key,
			Keys: c.keys, Result: "ok", Failed: isFailure(code),
			Times: trace.Times(c.began, now, false),
		}
		if e != nil {
			slow.Result = code.String()
		}
		rec.LogSlow(&slow)
	}
	return e
}

// noteKey reports a key that an authorized call reads or writes.
func (c *call) noteKey(key []byte, write bool) {
	if c.keys++; c.keys == 1 {
		c.key = key
	}
	c.s.cfg.Activity.Access("", key, write)
}

// authorize checks a request with internal keys against the caller's current permissions.
func (c *call) authorize(r *kv.Request) error {
	return refusalError(kvservice.Authorize(r, c.caller.Permissions()))
}

// maxLead is how far a version may be ahead of the node's clock. Nodes adopt each other's clocks
// with every message, so a version from any response is usually much closer.
const maxLead = time.Second

// checkVersion waits until the node's clock has reached a caller's version. Using a later one would
// advance the cluster's clocks, and so expire keys early.
func (c *call) checkVersion(field string, v uint64) error {
	if v == 0 {
		return nil
	}
	ahead := hlc.Timestamp(v).Wall() - c.s.cfg.Now().Wall()
	if ahead > maxLead.Milliseconds() {
		// After a pause, or with a slow disk, the clock stands still until its bound is durable.
		if hlc.Timestamp(v) <= c.s.cfg.Tolerated() {
			return errorf(apipb.Code_UNAVAILABLE, "%s %d is in the future of this node's clock: try another node", field, v)
		}
		return invalidf("%s %d is in the future: use a version from a response of this cluster", field, v)
	}
	if ahead > 0 && c.s.env.Sleep(c.ctx, time.Duration(ahead)*time.Millisecond) != nil {
		return errorf(apipb.Code_UNAVAILABLE, "the deadline passed before the node's clock reached %s %d", field, v)
	}
	return nil
}

// callerEnv lets through only the requests that a caller could send on the native protocol.
type callerEnv struct {
	plumbing.Env
	caller *access.Caller
}

func (e callerEnv) Do(ctx context.Context, r *kv.Request) (kv.Response, error) {
	perms := e.caller.Permissions()
	if refusal := kvservice.Authorize(r, perms); refusal != nil {
		return *refusal, nil
	}
	r.SetUser(e.caller.Name())
	response, err := e.Env.Do(ctx, r)
	return screen(r, response, perms), err
}

func (e callerEnv) DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error) {
	perms := e.caller.Permissions()
	for i := range requests {
		if refusal := kvservice.Authorize(&requests[i], perms); refusal != nil {
			return slices.Repeat([]kv.Response{*refusal}, len(requests)), nil
		}
		requests[i].SetUser(e.caller.Name())
	}
	responses, err := e.Env.DoAll(ctx, requests)
	for i := range responses {
		responses[i] = screen(&requests[i], responses[i], perms)
	}
	return responses, err
}

func (e callerEnv) Post(r kv.Request) {
	if kvservice.Authorize(&r, e.caller.Permissions()) == nil {
		e.Env.Post(r)
	}
}

// Commit checks a transaction like an atomic batch, which needs the same permissions as the steps
// of a two-phase commit. The request record is the node's own write.
func (e callerEnv) Commit(ctx context.Context, t *core.Commit) (kv.Response, error) {
	own := slices.DeleteFunc(slices.Clone(t.Writes),
		func(op kv.Op) bool { return kv.IsRequestRecord(op.Key) })
	batch := &kv.Request{Verb: kv.VerbAtomic, Ops: own, Checks: t.Reads}
	if refusal := kvservice.Authorize(batch, e.caller.Permissions()); refusal != nil {
		return *refusal, nil
	}
	return e.Env.Commit(ctx, t)
}
