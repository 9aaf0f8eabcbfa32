package ranges

import "github.com/flotilla-kv/flotilla/proto/kv"

func (t *Table) submitNodeRead(req *kv.Request, done func(*kv.Response)) {
	done(&kv.Response{ID: req.ID, Value: make([]byte, len(req.Checks))})
}
