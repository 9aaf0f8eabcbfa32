package model

import (
	"iter"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// scan fills in one page.
func (c *Cluster) scan(r *kv.Request, at hlc.Timestamp, out *kv.Response) {
	limit := c.PageRows
	if r.Limit != 0 {
		limit = min(limit, int(r.Limit))
	}
	out.Timestamp = at
	for row := range c.rows(r, at) {
		if len(out.Rows) < limit {
			out.Rows = append(out.Rows, row)
			continue
		}
		if out.More, out.ResumeKey = true, row.Key; r.Flags&kv.FlagReverse != 0 {
			out.ResumeKey = out.Rows[limit-1].Key
		}
		return
	}
}

// rows yields the rows of a scan. Like a node, it seeks past the rest of each common prefix.
func (c *Cluster) rows(r *kv.Request, at hlc.Timestamp) iter.Seq[kv.KeyValue] {
	return func(yield func(kv.KeyValue) bool) {
		start, end, reverse := r.Key, r.End, r.Flags&kv.FlagReverse != 0
		for {
			var common []byte
			for k := range c.keysAt(at, start, end, reverse) {
				key := []byte(k)
				v, ok := c.at(key, at)
				if !ok || r.Delimiter.Omits(v.Marks) {
					continue
				}
				row := kv.KeyValue{Key: key, Version: v.At, Expiry: v.Expiry, Marks: v.Marks}
				common = r.Delimiter.CommonPrefix(key)
				if common == nil && r.Flags&kv.FlagKeysOnly == 0 {
					row.Value = v.Value
				}
				if !yield(row) {
					return
				}
				if common != nil {
					break
				}
			}
			switch {
			case common == nil:
				return
			case reverse:
				end = common
			default:
				start = kv.PrefixEnd(common)
			}
		}
	}
}
