package kvservice

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// reportShare is the fraction of the slow-request threshold from which a leader reports its stages
// to the node that forwarded an etcd request. That node's own time may make the request slow.
const reportShare = 4

// verbPing is the invalid verb with which clients ping a node. Its rejection is not an error.
const verbPing kv.Verb = 0

// Connect returns the record of the client that opened a stream, or nil if it is a node. The caller
// must close it.
func (k *Service) Connect(ctx context.Context) *activity.Client {
	caller := k.cfg.Caller(ctx)
	if isNode(ctx, caller) {
		return nil
	}
	o := activity.Origin{Protocol: activity.Native}
	if k.cfg.Origin != nil {
		o.Address, o.Via = k.cfg.Origin(ctx)
	}
	c := k.cfg.Activity.Connect(o)
	c.Identify(caller.Name(), "")
	c.SetAgent(func() []string { return userAgent(ctx) })
	return c
}

// begin counts the requests of a frame for their client.
func (c *stream) begin(list []kv.Request) {
	if len(list) == 0 {
		return
	}
	last := &list[len(list)-1]
	var o *activity.Operation
	if last.Verb != verbPing {
		o = c.k.metrics.of(last.Verb).clients
	}
	c.client.Begin(len(list), o)
	c.client.SetWriterID(last.Identity.Client)
}

// redirects reports whether a response only sends the client elsewhere, where the request is
// counted.
func redirects(r *kv.Response) bool {
	return !r.MaybeApplied && (r.Code == kv.CodeWrongRange || r.Code == kv.CodeCrossRange ||
		r.Code == kv.CodeNotLeader && r.Leader != 0)
}

// failed reports whether a result is an error, as opposed to an answer such as a failed comparison.
func failed(c kv.Code) bool {
	return c != kv.CodeOK && c != kv.CodeNotFound && c != kv.CodeConflict && c != kv.CodeLocked
}

// record counts a completed request, and returns the response to send.
func (p *pending) record(r *kv.Response) *kv.Response {
	c, req := p.stream, p.request
	rec, m := c.k.cfg.Activity, c.k.metrics.of(req.Verb)
	now := rec.Now()
	took := now - p.began
	if took >= minReportedWait {
		p.noteWaits(r, now)
	}
	if c.observer && failed(r.Code) { // alerts on the metrics are about the users' failures too
		return r
	}
	m.count(r.Code)
	p.noteContention(r, now)
	if c.observer && req.Verb.Reads() || c.node || req.Verb == verbPing || redirects(r) {
		m.others.Add(took)
		if c.node && rec.Threshold() > 0 && took >= rec.Threshold()/reportShare {
			return p.withStages(r, now)
		}
		return r
	}
	m.clients.Count(c.client, took, failed(r.Code))
	// Without a leader, clients retry quickly, and a key would look hot although nothing is served.
	if r.Code != kv.CodeDenied && r.Code != kv.CodeInvalid && r.Code != kv.CodeNotLeader {
		noteKeys(rec, req, now)
	}
	if rec.AdmitSlow(now, took, r.MaybeApplied || r.Code == kv.CodeUnknownOutcome) {
		p.logSlow(r, m.clients, now)
	}
	if req.Verb == kv.VerbDeleteRange && r.Code == kv.CodeOK && c.k.cfg.OnRangeDeleted != nil {
		c.k.cfg.OnRangeDeleted(c.ctx, req.Key, req.End, int(r.Count))
	}
	return r
}

// withStages puts the stages of a forwarded etcd request in its response's Message, which is
// otherwise empty after a success.
func (p *pending) withStages(r *kv.Response, now time.Duration) *kv.Response {
	if v := p.request.Verb; r.Code != kv.CodeOK || v != kv.VerbRun && v != kv.VerbAsk {
		return r
	}
	out := *r // the response may be shared with other requests
	out.Message = p.trace.Report(p.trace.Times(p.began, now, p.request.Verb.Reads()))
	return &out
}

// userKey strips the prefix from an internal key. Session keys are not users' keys, and must stay
// hidden because a session's ID is a capability.
func userKey(internal []byte) (key []byte, ok bool) {
	if len(internal) == 0 || internal[0] != kv.UserPrefix {
		return nil, false
	}
	return internal[1:], true
}

// noteKeys reports the keys that a request reads or writes. The other steps of a transaction repeat
// keys that were counted when they were read or locked.
func noteKeys(rec *activity.Recorder, r *kv.Request, now time.Duration) {
	switch r.Verb {
	case kv.VerbGet, kv.VerbScan, kv.VerbPut, kv.VerbDelete, kv.VerbCompareAndSwap, kv.VerbAdd,
		kv.VerbDeleteRange:
		weight := rec.Draw(uint64(now) + r.ID) // a coarse clock repeats its readings
		if weight == 0 {
			return
		}
		if key, ok := userKey(r.Key); ok {
			rec.Sample("", key, r.Verb != kv.VerbGet && r.Verb != kv.VerbScan, weight)
		}
	case kv.VerbNodeRead:
		for i := 0; i < len(r.Checks) && r.Flags&kv.FlagKeysOnly == 0; i++ {
			if key, ok := userKey(r.Checks[i].Key); ok && len(r.Checks[i].End) == 0 {
				rec.Access("", key, false)
			}
		}
	case kv.VerbAtomic, kv.VerbLock, kv.VerbCommit:
		for i := range r.Ops {
			if key, ok := userKey(r.Ops[i].Key); ok {
				rec.Access("", key, true)
			}
		}
	}
}

func (p *pending) logSlow(r *kv.Response, o *activity.Operation, now time.Duration) {
	c, req := p.stream, p.request
	s := activity.SlowRequest{
		Operation: o, Client: c.client, User: c.caller.Name(), Range: p.trace.Range,
		Result: r.Code.String(), Failed: failed(r.Code),
		Times: p.trace.Times(p.began, now, req.Verb.Reads()), DeletedKeys: p.trace.DeletedKeys(),
	}
	if c.ctx.Err() != nil && !s.Failed {
		s.Result, s.Failed = "client gone", true
	}
	note := func(internal []byte) {
		if key, ok := userKey(internal); ok {
			if s.Keys++; s.Keys == 1 {
				s.Key = key
			}
		}
	}
	for i := range req.Ops {
		note(req.Ops[i].Key)
	}
	if s.Keys == 0 {
		note(req.Key)
	}
	if head, _, ok := kv.CutKeyspaceKey(req.Key); ok && s.Keys == 0 {
		if name := string(head[1 : len(head)-1]); kv.CheckKeyspaceName(name) == nil {
			s.Keyspace = name
		}
	}
	c.k.cfg.Activity.LogSlow(&s)
}
