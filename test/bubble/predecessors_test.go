package bubble

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

func hexID(s *Site) string { return fmt.Sprintf("%016x", s.ClusterID()) }

func (x *crossing) healthHeader(s *Site) http.Header {
	time.Sleep(2 * time.Second) // a heartbeat, on the fake clock
	r, err := http.NewRequestWithContext(x.ctx, "GET", "http://"+s.IPs()[0]+APIPort+"/healthz", nil)
	x.w.check(err)
	health, err := x.web.RoundTrip(r)
	x.w.check(err)
	_, _ = io.Copy(io.Discard, health.Body)
	_ = health.Body.Close()
	return health.Header
}

// wantSuccessor checks that, of the sites in all, s serves the clients of itself and of its
// predecessors, and that it names those.
func (x *crossing) wantSuccessor(s *Site, all []*Site, predecessors ...*Site) {
	t, ip := x.w.t, s.IPs()[0]
	t.Helper()
	var names []string
	for _, p := range predecessors {
		names = append(names, hexID(p))
	}
	want := strings.Join(names, ",")
	if h := x.healthHeader(s); h.Get("Flotilla-Predecessors") != want || h.Get("Flotilla-Standby") != "" {
		t.Errorf("%s has the header %v, want the predecessors %q", s.Name, h, want)
	}
	for _, followed := range all {
		admitted, id := followed == s || slices.Contains(predecessors, followed), hexID(followed)
		what, key := s.Name+" for a client of "+followed.Name, "/v1/keys/"+fmt.Sprint(time.Now().UnixNano(), id)
		send := func(method, path, body string) string {
			return x.send(method, ip+APIPort+path, body, "Flotilla-Follows", id)()
		}
		var header, trailer metadata.MD
		_, err := x.w.Clients.API(ip).Read(metadata.AppendToOutgoingContext(x.ctx, "flotilla-follows", id),
			&apipb.ReadRequest{}, grpc.Header(&header), grpc.Trailer(&trailer))
		got := metadata.Join(header, trailer)
		if err == nil != admitted || strings.Join(got["flotilla-predecessors"], "") != want ||
			!slices.Equal(got["flotilla-cluster"], []string{hexID(s)}) {
			t.Errorf("%s, over gRPC: %v, with %v", what, err, got)
		}
		if admitted {
			x.want(what, send("PUT", key, "v"), "204")
			continue
		}
		for _, refusal := range []string{
			send("PUT", key, "v"), send("GET", key, ""), send("POST", "/v1/watch", "{}"),
			send("POST", "/v1/batch", `{"calls":[{"read":{}}]}`), send("POST", "/v1/create-session", "{}"),
		} {
			for _, part := range []string{"503", "has not replaced cluster " + id, `"maybe_applied":false`} {
				x.want(what, refusal, part)
			}
		}
		x.want(what, x.send("GET", ip+APIPort+key, "")(), "404")
	}
}

func TestOnlyAClusterThatTakesOverServesTheClientsOfAnother(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		x := newCrossing(t, w)
		a, b, c, staging := x.a, x.b, w.Site("c", 1), w.Site("staging", 1)
		all := []*Site{a, b, c}
		x.ctx = t.Context() // a standby of an idle primary takes a minute to catch up
		promote := func(s, primary *Site, o restore.PromoteOptions) {
			s.AwaitCopy(primary)
			x.want("a standby's header", x.healthHeader(s).Get("Flotilla-Standby"), "true")
			_, err := s.Promote(primary, o)
			w.check(err)
		}
		promote(b, a, restore.PromoteOptions{Drill: true})
		x.wantSuccessor(b, all)

		b.StartStandby(a, restore.Options{Replace: true})
		promote(b, a, restore.PromoteOptions{Primary: a.Client()})
		b.Kill()
		b.Start()
		x.wantSuccessor(b, all, a)

		b.StartAgent()
		b.AwaitBackup()
		for _, s := range []*Site{c, staging} {
			w.check(s.Go("restore", b.Bucket(), func(ctx context.Context, t Tool) error {
				_, err := restore.Run(ctx, t.Client, t.Backup, restore.Options{TakeOver: s == c})
				return err
			}).Wait())
		}
		x.wantSuccessor(c, all, b, a)
		x.wantSuccessor(staging, all)

		// The drill of a former successor must not attract clients either.
		c.StartStandby(b, restore.Options{Replace: true})
		promote(c, b, restore.PromoteOptions{Drill: true})
		x.wantSuccessor(c, all)
	})
}
