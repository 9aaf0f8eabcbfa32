package bubble

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// crossing is a primary, its standby, and clients that reach them by Name.
type crossing struct {
	w    *World
	a, b *Site
	ctx  context.Context
	web  *http.Transport
}

func newCrossing(t *testing.T, w *World) *crossing {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	x := &crossing{w: w, a: w.Site("a", 1), b: w.Site("b", 1), ctx: ctx, web: &http.Transport{
		DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) {
			return w.Clients.Dial(ctx, addr)
		},
	}}
	t.Cleanup(x.web.CloseIdleConnections)
	t.Cleanup(cancel)
	x.a.StartAgent()
	x.a.AwaitBackup()
	x.b.StartStandby(x.a, restore.Options{})
	w.Point(x.a)
	return x
}

// send starts an HTTP call. The result waits for its end, and returns the status and the body.
func (x *crossing) send(method, url, body string, header ...string) func() string {
	r, err := http.NewRequestWithContext(x.ctx, method, "http://"+url, strings.NewReader(body))
	x.w.check(err)
	r.Host = "localhost" // as a proxy would, for a port without TLS
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	done := make(chan string, 1)
	go func() {
		resp, err := x.web.RoundTrip(r)
		if err != nil {
			done <- err.Error()
			return
		}
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		if err != nil {
			text = []byte(err.Error())
		}
		done <- resp.Status + " " + string(text)
	}()
	return func() string { return <-done }
}

func (x *crossing) want(what, got, want string) {
	x.w.t.Helper()
	if !strings.Contains(got, want) {
		x.w.t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func TestDemotedPrimarySendsItsClientsAway(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		x := newCrossing(t, w)
		ctx, native := x.ctx, w.Clients.Open(Name)
		api, etcd := w.Clients.API(Name), w.Clients.Etcd(Name, "app")
		session, err := api.CreateSession(ctx, &apipb.CreateSessionRequest{TtlMs: 600_000})
		w.check(err)
		lease, err := etcd.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
		w.check(err)
		held, err := native.NewSession(ctx, time.Hour)
		w.check(err)
		const name, watch = `{"name":"bA=="}`, `{"create_request":{"key":"aw=="}}`
		gateway := func(path, body string) func() string {
			return x.send("POST", Name+EtcdPort+"/v3/"+path, body)
		}
		x.want("the first lock", gateway("lock/lock", name)(), "200 OK")
		waiting := map[string]func() string{
			"etcd watch": gateway("watch", watch), "etcd lock": gateway("lock/lock", name),
			"etcd observer": gateway("election/observe", name),
		}
		apiWatch := x.send("POST", Name+APIPort+"/v1/watch", "{}")
		watched := make(chan error, 1)
		go func() {
			for _, err := range native.Watch(ctx, nil, nil) {
				if err != nil {
					watched <- err
				}
			}
		}()
		x.b.AwaitCopy(x.a)
		_, atStandby := w.Clients.Open(x.b.IPs()...).Get(ctx, []byte("k"))
		_, err = x.b.Promote(x.a, restore.PromoteOptions{Primary: x.a.Client()})
		w.check(err)

		waiting["new etcd watch"] = gateway("watch", watch)
		for what, result := range waiting {
			x.want(what, result(), "connect to the primary")
		}
		x.want("API watch", apiWatch(), "VERSION_TOO_OLD")
		x.want("new API watch", x.send("POST", Name+APIPort+"/v1/watch", "{}")(), "UNAVAILABLE")
		x.want("API write", x.send("PUT", Name+APIPort+"/v1/keys/k", "", "Idempotency-Key", "1")(),
			"UNAVAILABLE")
		_, put := native.Put(ctx, []byte("k"), nil)
		select {
		case <-held.Done():
		case <-ctx.Done():
		}
		for i, err := range []error{atStandby, <-watched, put, held.Err()} {
			if !errors.Is(err, client.ErrClusterReplaced) {
				t.Errorf("Go call %d returned %v", i, err)
			}
		}

		w.Point(x.b)
		for _, want := range []string{"Unavailable", "OK"} {
			_, err = api.KeepAlive(ctx, &apipb.SessionRequest{Session: session.Session})
			x.want("the session's keep-alive", status.Code(err).String(), want)
			stream, err := etcd.LeaseKeepAlive(ctx)
			w.check(err)
			w.check(stream.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
			renewed, err := stream.Recv()
			x.want("the lease's keep-alive", status.Code(err).String(), want)
			if err == nil && renewed.TTL != lease.TTL {
				t.Errorf("the lease has a TTL of %d", renewed.TTL)
			}
			time.Sleep(time.Second)
		}
	})
}

// clientv3 hides the cancellation of an open watch, but resumes the watches of a failed stream.
func TestEtcdWatchResumesAfterADemotionAndLearnsWhyItEnds(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		x := newCrossing(t, w)
		etcd := w.Clients.Etcd(Name, "app")
		put, err := etcd.Put(x.ctx, &pb.PutRequest{Key: []byte("k")})
		w.check(err)
		watch := func() (pb.Watch_WatchClient, *pb.WatchResponse) {
			time.Sleep(time.Second) // a dismissed connection closes
			stream, err := etcd.Watch(x.ctx, grpc.WaitForReady(true))
			w.check(err)
			w.check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
				CreateRequest: &pb.WatchCreateRequest{Key: []byte("l"), StartRevision: put.Header.Revision},
			}}))
			created, err := stream.Recv()
			w.check(err)
			return stream, created
		}
		stream, _ := watch()
		x.b.AwaitCopy(x.a)
		_, err = x.b.Promote(x.a, restore.PromoteOptions{Primary: x.a.Client()})
		w.check(err)
		_, err = stream.Recv()
		x.want("the open watch", status.Code(err).String(), "Unavailable")
		_, refusal := watch()
		x.want("at the old primary", refusal.CancelReason, "connect to the primary")
		w.Point(x.b)
		stream, _ = watch()
		if resp, err := stream.Recv(); resp.GetCompactRevision() == 0 {
			t.Errorf("at the new primary: got %v, %v", resp, err)
		}
	})
}

func TestNewPrimaryRefusesVersionsOfTheLostHistory(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		x := newCrossing(t, w)
		_, err := w.Clients.Etcd(Name, "copied").Put(x.ctx, &pb.PutRequest{Key: []byte("k")})
		w.check(err)
		x.b.AwaitCopy(x.a)
		w.Cut(x.a, w.Storage)
		_, err = x.b.Promote(x.a, restore.PromoteOptions{})
		w.check(err)
		own, err := w.Clients.Open(x.b.IPs()...).Put(x.ctx, []byte("k"), nil)
		w.check(err)
		time.Sleep(time.Second)
		for _, key := range []string{"k", "l"} {
			_, err = x.a.Client().Put(x.ctx, []byte(key), nil)
			w.check(err)
		}
		var header metadata.MD
		lost, err := w.Clients.API(Name).Read(x.ctx,
			&apipb.ReadRequest{Spans: []*apipb.Span{{}}, Limit: 1}, grpc.Header(&header))
		w.check(err)
		old, ip := x.a.Client().ClusterID(), x.b.IPs()[0]
		x.want("the header", fmt.Sprint(header["flotilla-cluster"]), old)
		_, err = w.Clients.API(ip).Read(metadata.AppendToOutgoingContext(x.ctx, "flotilla-cluster", old),
			&apipb.ReadRequest{Snapshot: lost.Snapshot})
		x.want("a gRPC read", status.Code(err).String(), "OutOfRange")

		url := ip + APIPort + "/v1/"
		x.want("a cursor", x.send("GET", url+"keys?cursor="+lost.Cursor, "")(), "VERSION_TOO_OLD")
		x.want("an ETag alone", x.send("GET", url+"keys/k", "", "If-None-Match", fmt.Sprint(own))(), "304")
		for cluster, want := range map[string]string{old: "200", "": "400", "site-a": "400"} {
			x.want("an ETag", x.send("GET", url+"keys/k", "",
				"If-None-Match", fmt.Sprint(own), "Flotilla-Cluster", cluster)(), want)
		}
		fill := strings.NewReplacer("LOST", fmt.Sprint(lost.Snapshot), "OWN", fmt.Sprint(own),
			"WRITE", `"writes":[{"key":"eA==","put":""}]`)
		for _, c := range []struct{ path, body, want string }{
			{"read", `{"keys":["aw=="]}`, "200 OK"},
			{"read", `{"keys":["aw=="],"snapshot":"LOST"}`, "VERSION_TOO_OLD"},
			{"watch?timeout=1s", `{"after":"LOST"}`, "VERSION_TOO_OLD"},
			{"commit", `{"snapshot":"LOST","read_keys":["aw=="],WRITE}`, "CONFLICT"},
			{"commit", `{"request_id":"1","issued":"LOST",WRITE}`, "REQUEST_TOO_OLD"},
			{"commit", `{"conditions":[{"key":"aw==","version":"OWN"}]}`, "CONDITION_FAILED"},
			{"delete-range", `{"all":true,"snapshot":"LOST"}`, "VERSION_TOO_OLD"},
		} {
			from := func(cluster string) string {
				return x.send("POST", url+c.path, fill.Replace(c.body), "Flotilla-Cluster", cluster)()
			}
			x.want(c.body, from(old), c.want)
			x.want(c.body, from(x.b.Client().ClusterID()), "200 OK")
		}

		for _, keyspace := range []string{"copied", "created-later"} {
			put, err := w.Clients.Etcd(Name, keyspace).Put(x.ctx, &pb.PutRequest{Key: []byte("k")})
			w.check(err)
			_, err = w.Clients.Etcd(ip, keyspace).Range(x.ctx,
				&pb.RangeRequest{Key: []byte("k"), Revision: put.Header.Revision})
			x.want("a lost revision of "+keyspace, fmt.Sprint(err), "compacted")
		}
	})
}
