package ranges

import (
	"bytes"
	"errors"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// replay answers a retry of a procedure that was applied at the given timestamp, by running it
// again on the rows as they were then.
func (x *procedureRun) replay(at hlc.Timestamp) {
	w, r := x.w, x.w.r
	r.latches.Release(&w.hold)
	w.releaseQuota() // must happen here, since the Raft worker owns the admission queues
	r.table.cfg.Execute(func() {
		it, err := r.openKeyspace(w.req.Key)
		if err != nil {
			w.answer(internalError(err))
			return
		}
		p := &history{r: r, it: it, now: at}
		resp := x.rebuildResponse(p)
		if err := errors.Join(p.err, it.Close()); err != nil {
			resp = internalError(err)
		}
		w.answer(resp)
	})
}

// rebuildResponse returns the response of the procedure that was applied at p.now.
func (x *procedureRun) rebuildResponse(p *history) *kv.Response {
	// Garbage collection or a removal may have run while the job waited.
	s, there := p.r.afterOpen()
	if !there {
		return p.r.notLeader(true)
	}
	if p.now <= s.threshold {
		return responseCompacted()
	}
	run := func() procedure.Result {
		defer invariant.Rescue(p.r.table.onPanic(&p.err))
		return x.proc.Run(p.At(p.now - 1))
	}
	result := run()
	// The old head row does not show later compactions. If knowing of them changes the response,
	// the procedure reads a revision that is gone, and neither response is the original one.
	if p.collected = s.threshold; p.usedCollected && !bytes.Equal(run().Answer, result.Answer) {
		return responseCompacted()
	}
	if len(result.Rows) == 0 { // a refusal, for example for lack of memory, would deny the write
		return &kv.Response{
			Code:    kv.CodeUnknownOutcome,
			Message: "the request was applied, but its response cannot be rebuilt",
		}
	}
	return new(p.r.responseOf(&result, p.now))
}

func responseCompacted() *kv.Response {
	return &kv.Response{
		Code:    kv.CodeUnknownOutcome,
		Message: "the request was applied, but its response cannot be rebuilt because that history has been compacted",
	}
}
