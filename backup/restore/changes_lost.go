package restore

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// UserChanges describes how the users and roles differ between a moment and the tail's position:
// the cluster's, and also a keyspace's, unless its name is empty.
func UserChanges(
	ctx context.Context, t *history.Tail, since hlc.Timestamp, keyspace string,
) (lines []string, err error) {
	spans := []format.Span{format.KeySpan([]byte(meta.AccessKey))}
	if keyspace != "" {
		head := kv.KeyspaceHead(keyspace)
		spans = append(spans, format.Span{Start: head, End: model.KeyRow(head, nil)})
	}
	var lists [2]metapb.AccessList
	var configs [2]keyspaceConfig
	for i, at := range []hlc.Timestamp{since, t.At} {
		err := t.Of(spans...).EachAt(ctx, at, func(row rows.Row) error {
			if _, relative, ok := kv.CutKeyspaceKey(row.Key); ok {
				return model.DecodeAuthContent(&configs[i].auth, relative, row.Value)
			}
			return proto.Unmarshal(row.Value, &lists[i])
		})
		if err != nil {
			return nil, err
		}
	}
	if lists[1].GetVersion() != 0 {
		lines = describeAccess(&lists[0], &lists[1])
	}
	for _, line := range describeKeyspace(&configs[0], &configs[1]) {
		lines = append(lines, "keyspace "+keyspace+": "+line)
	}
	return lines, nil
}
