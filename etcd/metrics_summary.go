package etcd

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// KeyspaceTraffic summarizes the calls that one node has received for a keyspace.
type KeyspaceTraffic struct {
	Name string
	// Calls counts the completed unary calls by operation: range, put, delete, txn, lease or other.
	Calls    map[string]uint64
	Failures uint64 // unary calls that failed through no fault of the request
	Times    histogram.Reading
	Watchers int
}

// Busiest returns the traffic of at most limit keyspaces, those with the most calls and watchers,
// and the number of keyspaces that it has left out.
// It ignores those that are not shown.
func (m *Metrics) Busiest(
	limit int, shown func(name string) bool,
) (top []KeyspaceTraffic, omitted int) {
	type candidate struct {
		name     string
		calls    *keyspaceCalls
		watchers int
		weight   uint64
	}
	var all []candidate
	watchers := m.watchers()
	for name, value := range m.keyspaces.Range {
		c := candidate{name: name.(string), calls: value.(*keyspaceCalls)}
		if !shown(c.name) {
			continue
		}
		c.watchers = watchers[string(kv.KeyspaceHead(c.name))]
		c.weight = uint64(c.watchers)
		for _, method := range c.calls.byMethod() {
			c.weight += method.started.Load()
		}
		all = append(all, c)
	}
	slices.SortFunc(all, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(b.weight, a.weight), cmp.Compare(a.name, b.name))
	})
	for _, c := range all[:min(limit, len(all))] {
		t := c.calls.traffic()
		t.Name, t.Watchers = c.name, c.watchers
		top = append(top, t)
	}
	return top, len(all) - len(top)
}

func (k *keyspaceCalls) traffic() KeyspaceTraffic {
	t := KeyspaceTraffic{Calls: map[string]uint64{}}
	t.Times.Buckets = map[float64]uint64{}
	for method, c := range k.byMethod() {
		if c.kind != unaryCall {
			continue
		}
		for code := range c.handled {
			n := c.handled[code].Load()
			t.Calls[operationOf(method)] += n
			if isServerFailure(codes.Code(code)) {
				t.Failures += n
			}
		}
		if !strings.HasPrefix(method, "/etcdserverpb.") {
			continue // locks and elections wait for other clients
		}
		times := c.times.Read()
		t.Times.Count += times.Count
		t.Times.Sum += times.Sum
		for bound, n := range times.Buckets {
			t.Times.Buckets[bound] += n
		}
	}
	return t
}

func operationOf(method string) string {
	switch method {
	case pb.KV_Range_FullMethodName:
		return "range"
	case pb.KV_Put_FullMethodName:
		return "put"
	case pb.KV_DeleteRange_FullMethodName:
		return "delete"
	case pb.KV_Txn_FullMethodName:
		return "txn"
	}
	if strings.HasPrefix(method, "/"+pb.Lease_ServiceDesc.ServiceName+"/") {
		return "lease"
	}
	return "other"
}

// KeyspaceState is the size and the position of a keyspace.
type KeyspaceState struct {
	Size, Quota         int64 // in bytes
	Revision, Compacted int64
	NoSpace             bool // the NOSPACE alarm
}

// ErrNoKeyspace means that a keyspace was never created, or has been removed.
var ErrNoKeyspace = errors.New("no such keyspace")

// Inspector reads the metrics of a keyspace. Unlike a client's call, it never creates the keyspace.
type Inspector struct {
	Head []byte
	// Do sends a query to the leader or to a local replica.
	Do func(context.Context, *kv.Request) (*kv.Response, error)
}

// query sends an encoded query. A point read is not queued behind scans.
func (in Inspector) query(ctx context.Context, query []byte, into proto.Message, point bool) error {
	r := &kv.Request{Verb: kv.VerbAsk, Key: in.Head, Value: query}
	if point {
		r.Limit = kv.ShortQuery
	}
	resp, err := in.Do(ctx, r)
	switch {
	case err != nil:
		return err
	case resp.Code == kv.CodeNotFound:
		return ErrNoKeyspace
	case resp.Code != kv.CodeOK:
		return toEtcdError(resp)
	}
	return keyspace.DecodeResponse(resp.Value, into)
}

// scan is like query, for a query that needs a guard if the keyspace has authentication enabled.
func (in Inspector) scan(ctx context.Context, m, into proto.Message) error {
	guard := &keyspace.Guard{Digest: keyspace.Unchecked}
	return in.query(ctx, guard.Wrap(keyspace.Encode(m)), into, false)
}

// State reads only the keyspace's head row.
func (in Inspector) State(ctx context.Context) (KeyspaceState, error) {
	status, settings := &pb.StatusResponse{}, &metapb.KeyspaceSettings{}
	err := in.query(ctx, keyspace.SettingsQuery(), settings, true)
	if err == nil && settings.GetRemoved() {
		err = ErrNoKeyspace
	}
	if err == nil {
		err = in.query(ctx, keyspace.Encode(&pb.StatusRequest{}), status, true)
	}
	return KeyspaceState{
		Size: status.GetDbSize(), Quota: status.GetDbSizeQuota(),
		Revision: status.GetHeader().GetRevision(), Compacted: settings.GetCompacted(),
		NoSpace: slices.Contains(status.GetErrors(), pb.AlarmType_NOSPACE.String()),
	}, err
}

// Keys counts the keys. That scans their names, unless the leader has a recent count.
func (in Inspector) Keys(ctx context.Context) (int64, error) {
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}
	resp := &pb.RangeResponse{}
	err := in.scan(ctx, all, resp)
	return resp.GetCount(), err
}

// Leases counts the leases by scanning them.
func (in Inspector) Leases(ctx context.Context) (int64, error) {
	resp := &pb.LeaseLeasesResponse{}
	err := in.scan(ctx, &pb.LeaseLeasesRequest{}, resp)
	return int64(len(resp.GetLeases())), err
}
