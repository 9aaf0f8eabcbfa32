package keyspace

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// set changes the settings that are present in r.
func (x *txn) set(r *metapb.KeyspaceSettings) proto.Message {
	if x.now.Removed = r.Removed && !x.used(); x.now.Removed {
		x.now.Quota, x.now.Keep, x.now.Full = 0, 0, false
	}
	if r.QuotaBytes != nil {
		x.now.Quota = max(r.GetQuotaBytes(), 0)
	}
	if r.KeepSeconds != nil {
		x.now.Keep = max(r.GetKeepSeconds(), 0)
	}
	return x.now.settings()
}

// SizeLimit implements procedure.Interpreter.
func (l Interpreter) SizeLimit(value []byte) int64 {
	h, err := DecodeHead(value)
	if err != nil {
		return l.Quota
	}
	return cmp.Or(h.Quota, l.Quota)
}

func (h *Head) settings() *metapb.KeyspaceSettings {
	return &metapb.KeyspaceSettings{
		QuotaBytes: &h.Quota, KeepSeconds: &h.Keep, Revision: h.Revision, Compacted: h.Compacted,
		Loading: h.Loading != 0, Removed: h.Removed,
	}
}
