package keyspaces

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Keyspace identifies a keyspace and its range.
type Keyspace struct {
	Name  string
	Range ids.RangeID
	Info  *adminpb.RangeInfo // as last reported
}

// List returns the keyspaces of a cluster in key order, including deleted ones. It queries the
// placement driver, which learns of a new keyspace only when its leader next reports.
func List(ctx context.Context, c *client.Client) (all []Keyspace, err error) {
	request := &adminpb.ListRangesRequest{
		Start: []byte{kv.KeyspacePrefix}, End: []byte{kv.KeyspacePrefix + 1},
	}
	ranges, err := ops.Conn{Client: c}.Ranges(ctx, request)
	for _, r := range ranges {
		if d := r.GetDescriptor_(); kv.IsKeyspaceHead(d.GetStart()) {
			name := string(d.GetStart()[1 : len(d.GetStart())-1])
			all = append(all, Keyspace{name, ids.RangeID(d.GetRangeId()), r})
		}
	}
	return all, err
}

// Summary is the state and the settings of a keyspace, and its JSON form.
type Summary struct {
	Name     string `json:"name"`
	Range    uint64 `json:"range"`
	Revision int64  `json:"revision"`
	Bytes    int64  `json:"bytes"`
	Full     bool   `json:"full"`
	Loading  bool   `json:"loading"`                // a snapshot import is running or has failed
	Quota    int64  `json:"quota,omitempty"`        // 0 means the nodes' --etcd-quota
	Keep     int64  `json:"keep_seconds,omitempty"` // 0 means no compaction by age

	KeepRevisions   int64 `json:"keep_revisions,omitempty"`    // 0 means no compaction by count
	MaxTxnOps       int64 `json:"max_txn_ops,omitempty"`       // 0 means the nodes' flag
	MaxRequestBytes int64 `json:"max_request_bytes,omitempty"` // likewise

	Migrating bool `json:"migrating,omitempty"` // it follows another etcd, and is read-only
}

// summariesAtATime limits the keyspaces that Summarize queries at once, on short links.
const summariesAtATime = 64

// Summarize returns the keyspaces of a cluster in key order, without the deleted ones.
func Summarize(ctx context.Context, c *client.Client) ([]Summary, error) {
	listed, err := List(ctx, c)
	if err != nil {
		return nil, err
	}
	all := make([]Summary, len(listed))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(ops.Widen(c, summariesAtATime))
	for i, k := range listed {
		group.Go(func() (err error) {
			all[i], err = summarize(ctx, c, k)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(all, func(s Summary) bool { return s.Name == "" }), nil
}

// summarize returns the zero Summary for a keyspace that has been deleted.
func summarize(ctx context.Context, c *client.Client, k Keyspace) (Summary, error) {
	head := kv.KeyspaceHead(k.Name)
	status, settings := &pb.StatusResponse{}, &metapb.KeyspaceSettings{}
	query := keyspace.Encode(&pb.StatusRequest{})
	_, err := Call(ctx, c, &kv.Request{Verb: kv.VerbAsk, Key: head, Value: query}, status)
	if query = keyspace.SettingsQuery(); err == nil {
		_, err = Call(ctx, c, &kv.Request{Verb: kv.VerbAsk, Key: head, Value: query}, settings)
	}
	if settings.GetRemoved() || errors.Is(err, client.ErrNotFound) { // its range may be gone
		return Summary{}, nil
	}
	if err != nil {
		return Summary{}, err
	}
	return Summary{
		Name: k.Name, Range: uint64(k.Range),
		Revision: status.Header.Revision, Bytes: status.DbSize, Full: len(status.Errors) > 0,
		Loading: settings.GetLoading(),
		Quota:   settings.GetQuotaBytes(), Keep: settings.GetKeepSeconds(),
		KeepRevisions: settings.GetKeepRevisions(), MaxTxnOps: settings.GetMaxTxnOps(),
		MaxRequestBytes: settings.GetMaxRequestBytes(), Migrating: status.IsLearner,
	}, nil
}
