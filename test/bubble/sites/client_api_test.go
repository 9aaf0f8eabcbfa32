package sites

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

const clusterKey = "flotilla-cluster"

// apiClient sends each version back with the cluster that issued it.
type apiClient struct {
	ledger  *ledger
	host    *bubble.Host
	kv      apipb.KVClient
	session uint64
}

func (at position) context(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, clusterKey, at.cluster)
}

func (a *apiClient) translate(err error) error {
	switch status.Code(err) {
	case codes.OutOfRange:
		return errStartOver
	case codes.NotFound:
		return errSessionEnded
	case codes.FailedPrecondition:
		return errTaken
	case codes.DeadlineExceeded:
		a.host.Disconnect()
	}
	return err
}

func put(key, value string) *apipb.Write {
	return &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Put{Put: []byte(value)}}
}

func (a *apiClient) extend(ctx context.Context, link string, pause func()) (epoch, error) {
	previous, at, err := a.head(ctx)
	if err != nil {
		return 0, err
	}
	pause()
	_, err = a.kv.Commit(at.context(ctx), &apipb.CommitRequest{
		RequestId: link, Snapshot: at.version, ReadKeys: [][]byte{[]byte(headKey)},
		Writes: []*apipb.Write{put(link, previous), put(headKey, link)},
	})
	return a.ledger.epochOf(at.cluster), a.translate(err)
}

func (a *apiClient) head(ctx context.Context) (string, position, error) {
	var header metadata.MD
	r, err := a.kv.Read(ctx, &apipb.ReadRequest{Keys: [][]byte{[]byte(headKey)}}, grpc.Header(&header))
	if err != nil {
		return "", position{}, a.translate(err)
	}
	return string(r.Rows[0].Value), position{cluster: header[clusterKey][0], version: r.Snapshot}, nil
}

func (a *apiClient) watch(ctx context.Context, at *position, added func(link, previous string)) error {
	stream, err := a.kv.Watch(at.context(ctx),
		&apipb.WatchRequest{Span: &apipb.Span{Prefix: []byte(linkPrefix)}, After: at.version})
	for err == nil {
		var r *apipb.WatchResponse
		r, err = stream.Recv()
		for _, e := range r.GetEvents() {
			added(string(e.Key), string(e.Value))
		}
		at.version = max(at.version, r.GetVersion())
	}
	return a.translate(err)
}

func (a *apiClient) openSession(ctx context.Context, ttl time.Duration) error {
	s, err := a.kv.CreateSession(ctx, &apipb.CreateSessionRequest{TtlMs: uint64(ttl.Milliseconds())})
	a.session = s.GetSession()
	return a.translate(err)
}

func (a *apiClient) renew(ctx context.Context) (claim, error) {
	var header metadata.MD
	until := time.Now().Add(sessionTTL)
	_, err := a.kv.KeepAlive(ctx, &apipb.SessionRequest{Session: a.session}, grpc.Header(&header))
	if err != nil {
		return claim{}, a.translate(err)
	}
	return claim{a.ledger.epochOf(header[clusterKey][0]), until}, nil
}

func (a *apiClient) writeIf(ctx context.Context, w *apipb.Write, c *apipb.Condition) error {
	c.Key, w.Lifetime = w.Key, &apipb.Write_Session{Session: a.session}
	_, err := a.kv.Commit(ctx,
		&apipb.CommitRequest{Conditions: []*apipb.Condition{c}, Writes: []*apipb.Write{w}})
	return a.translate(err)
}

func (a *apiClient) acquire(ctx context.Context, key, value string) error {
	return a.writeIf(ctx, put(key, value), &apipb.Condition{Requirement: &apipb.Condition_Exists{}})
}

func (a *apiClient) release(ctx context.Context, key, value string) error {
	return a.writeIf(ctx, &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Delete{Delete: true}},
		&apipb.Condition{Requirement: &apipb.Condition_Value{Value: []byte(value)}})
}
