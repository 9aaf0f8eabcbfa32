package ranges

import "github.com/flotilla-kv/flotilla/proto/kv"

// submitCollectClocks serves kv.VerbCollectClocks.
func (t *Table) submitCollectClocks(req *kv.Request, done func(*kv.Response)) {
	done(&kv.Response{ID: req.ID, Code: kv.CodeUnknownVerb, Message: "this node collects no clocks"})
}
