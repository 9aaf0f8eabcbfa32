package ranges

import (
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// submitCollectClocks passes kv.VerbCollectClocks, which is for no range, to Config.CollectClocks.
func (t *Table) submitCollectClocks(req *kv.Request, done func(*kv.Response)) {
	if t.cfg.CollectClocks == nil {
		done(&kv.Response{ID: req.ID, Code: kv.CodeUnknownVerb})
		return
	}
	t.cfg.CollectClocks(req, done)
}

// LeadingTerm is like Leads, but returns the leader's term, or else 0.
func (t *Table) LeadingTerm(id ids.RangeID) ids.Term {
	if r := t.loaded(id); r != nil {
		if s := r.state.Load(); s.leads() {
			return s.lead.term
		}
	}
	return 0
}
