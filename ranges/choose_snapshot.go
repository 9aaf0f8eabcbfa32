package ranges

import "github.com/flotilla-kv/flotilla/proto/kv"

func checkChooseSnapshot(_ *Table, req *kv.Request) *kv.Response {
	if len(req.Checks) == 0 {
		return invalid("a request for a snapshot requires keys or spans")
	}
	for _, c := range req.Checks {
		if resp := validateCheck(c); resp != nil {
			return resp
		}
	}
	return nil
}

// submitChooseSnapshot passes a request that spans ranges to Config.ChooseSnapshot.
func (t *Table) submitChooseSnapshot(req *kv.Request, done func(*kv.Response)) {
	if t.cfg.ChooseSnapshot == nil {
		done(&kv.Response{ID: req.ID, Code: kv.CodeUnknownVerb})
		return
	}
	t.cfg.ChooseSnapshot(req, done)
}
