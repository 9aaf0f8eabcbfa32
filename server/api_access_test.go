package server

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// apiAs returns a client with a user's certificate, or with none if user is empty.
func (r *testNode) apiAs(t *testing.T, user string) *apiClient {
	t.Helper()
	id, err := certs.LoadClient(r.cfg.Certs, map[bool]string{true: "ann", false: user}[user == ""])
	noErrors(t, err)
	config := id.Client()
	if config.NextProtos = nil; user == "" {
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &tls.Certificate{}, nil
		}
	}
	c := r.api(t, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	c.url, c.web.Transport = "https://"+r.server.APIAddr(), &http.Transport{TLSClientConfig: config}
	return c
}

// keyUse puts a key into one field of a call, on the public API and on the native protocol.
type keyUse struct {
	api    func(ctx context.Context, c *apiClient, key []byte) error
	native func(ctx context.Context, c *client.Client, key []byte) error
}

func errOf[T any](_ T, err error) error { return err }

// commitUse is a keyUse for a commit, which also writes a key that the user may write.
func commitUse(fill func(*apipb.CommitRequest, []byte), f func(*client.Tx, []byte) error) keyUse {
	return keyUse{
		func(ctx context.Context, c *apiClient, key []byte) error {
			r := &apipb.CommitRequest{RequestId: fmt.Sprint(time.Now().UnixNano())}
			_, r.Snapshot = c.get("rw/own")
			r.Writes = append(r.Writes, putOf("rw/own", "1"))
			fill(r, key)
			return errOf(c.Commit(ctx, r))
		},
		func(ctx context.Context, c *client.Client, key []byte) error {
			return c.Txn(ctx, func(tx *client.Tx) error {
				tx.Put([]byte("rw/own"), []byte("1"))
				return f(tx, key)
			})
		},
	}
}

func writeUse(w func(key string) *apipb.Write, f func(*client.Tx, []byte)) keyUse {
	return commitUse(func(r *apipb.CommitRequest, key []byte) { r.Writes = append(r.Writes, w(string(key))) },
		func(tx *client.Tx, key []byte) error { f(tx, key); return nil })
}

func firstError[T any](rows func(func(T, error) bool)) error {
	for _, err := range rows {
		return err
	}
	return nil
}

// spanUses returns the uses of the span that bounds makes of a key.
func spanUses(bounds func(key []byte) (s *apipb.Span, start, end []byte)) map[string]keyUse {
	span := func(key []byte) *apipb.Span { s, _, _ := bounds(key); return s }
	return map[string]keyUse{
		"Read.spans": {func(ctx context.Context, c *apiClient, key []byte) error {
			return errOf(c.Read(ctx, &apipb.ReadRequest{Spans: []*apipb.Span{span(key)}, Limit: 1}))
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			_, start, end := bounds(key)
			return firstError(c.Scan(ctx, start, end, client.WithLimit(1)))
		}},
		"Commit.read_spans": commitUse(func(r *apipb.CommitRequest, key []byte) {
			r.ReadSpans = []*apipb.Span{span(key)}
		}, func(tx *client.Tx, key []byte) error {
			_, start, end := bounds(key)
			return firstError(tx.Scan(start, end))
		}),
		"Watch.span": {func(ctx context.Context, c *apiClient, key []byte) error {
			watch, _ := c.Watch(ctx, &apipb.WatchRequest{Span: span(key)})
			return errOf(watch.Recv())
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			_, start, end := bounds(key)
			return firstError(c.Watch(ctx, start, end))
		}},
		"Progress.span": {func(ctx context.Context, c *apiClient, key []byte) error {
			_, after := c.get("rw/own")
			request := &apipb.ProgressRequest{Span: span(key), After: after}
			return errOf(apipb.NewWatchKVClient(c.conn).Progress(ctx, request))
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			_, start, end := bounds(key)
			return firstError(c.Watch(ctx, start, end))
		}},
		"DeleteRange.span": {func(ctx context.Context, c *apiClient, key []byte) error {
			return errOf(c.DeleteRange(ctx, &apipb.DeleteRangeRequest{Span: span(key)}))
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			_, start, end := bounds(key)
			return errOf(c.DeleteRange(ctx, start, end))
		}},
	}
}

// batchError returns the error of a call beside a permitted one, as it would be for a call of its own.
func batchError(c *apiClient, call *apipb.BatchCall) error {
	results := c.batchOverGRPC(call, readCall("rw/own"))
	if results[1].GetRead() == nil {
		c.t.Errorf("the permitted call got %v", results[1])
	}
	if e := results[0].GetError(); e != nil {
		detailed, _ := status.New(codes.Unknown, e.Message).WithDetails(e)
		return detailed.Err()
	}
	return nil
}

func keyUses() map[string]keyUse {
	get := func(tx *client.Tx, key []byte) error { return errOf(tx.GetAll(key)) }
	return map[string]keyUse{
		"Read.keys": {func(ctx context.Context, c *apiClient, key []byte) error {
			return errOf(c.Read(ctx, &apipb.ReadRequest{Keys: append(keysOf("rw/own"), key)}))
		}, func(ctx context.Context, c *client.Client, key []byte) error { return errOf(c.Get(ctx, key)) }},
		"Commit of one put": {func(ctx context.Context, c *apiClient, key []byte) error {
			return errOf(c.Commit(ctx, &apipb.CommitRequest{Writes: []*apipb.Write{putOf(string(key), "1")}}))
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			return errOf(c.Put(ctx, key, []byte("1")))
		}},
		"Batch.read": {func(_ context.Context, c *apiClient, key []byte) error {
			return batchError(c, readCall(string(key)))
		}, func(ctx context.Context, c *client.Client, key []byte) error { return errOf(c.Get(ctx, key)) }},
		"Batch.commit": {func(_ context.Context, c *apiClient, key []byte) error {
			return batchError(c, commitCall(putOf(string(key), "1")))
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			return errOf(c.Put(ctx, key, []byte("1")))
		}},
		"Commit.read_keys": commitUse(func(r *apipb.CommitRequest, k []byte) { r.ReadKeys = [][]byte{k} }, get),
		"Commit.conditions": commitUse(func(r *apipb.CommitRequest, key []byte) {
			r.Conditions = []*apipb.Condition{{Key: key, Requirement: &apipb.Condition_Version{Version: 1}}}
		}, get),
		"Commit.writes.put": writeUse(func(key string) *apipb.Write { return putOf(key, "1") },
			func(tx *client.Tx, key []byte) { tx.Put(key, []byte("1")) }),
		"Commit.writes.keep_ttl": writeUse(func(key string) *apipb.Write {
			w := putOf(key, "1")
			w.Lifetime = &apipb.Write_KeepTtl{KeepTtl: true}
			return w
		}, func(tx *client.Tx, key []byte) { tx.PutWith(key, []byte("1"), client.KeepTTL()) }),
		"Commit.writes.add": writeUse(func(key string) *apipb.Write { return addOf(key, 1) },
			func(tx *client.Tx, key []byte) { tx.Add(key, 1) }),
		"Commit.writes.delete": writeUse(func(key string) *apipb.Write {
			return &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Delete{Delete: true}}
		}, (*client.Tx).Delete),
		"sessions": {func(ctx context.Context, c *apiClient, key []byte) error {
			s, err := c.CreateSession(ctx, &apipb.CreateSessionRequest{TtlMs: 60_000})
			noErrors(c.t, err, errOf(c.KeepAlive(ctx, &apipb.SessionRequest{Session: s.GetSession()})))
			w := putOf(string(key), "1")
			w.Lifetime = &apipb.Write_Session{Session: s.Session}
			if _, err := c.Commit(ctx, &apipb.CommitRequest{Writes: []*apipb.Write{w}}); err != nil {
				return err
			}
			return errOf(c.EndSession(ctx, &apipb.SessionRequest{Session: s.Session}))
		}, func(ctx context.Context, c *client.Client, key []byte) error {
			s, err := c.NewSession(ctx, time.Minute)
			if err == nil {
				_, err = s.Put(ctx, key, []byte("1"))
			}
			if err == nil {
				err = s.End(ctx)
			}
			return err
		}},
	}
}

// For every field that carries a key, and every kind of permission, the API denies exactly what the
// native protocol denies.
func TestAPIPermissionsEqualTheNativeOnes(t *testing.T) {
	t.Parallel()
	r, _, ann := secured(t, map[string]access.Permissions{
		"rw/": access.Read | access.Write, "r/": access.Read, "w/": access.Write,
	}, withAPI)
	uses, c := keyUses(), r.apiAs(t, "ann")
	for kind, bounds := range map[string]func([]byte) (*apipb.Span, []byte, []byte){
		"prefix": func(k []byte) (*apipb.Span, []byte, []byte) {
			return &apipb.Span{Prefix: k}, k, client.PrefixEnd(k)
		},
		"start": func(k []byte) (*apipb.Span, []byte, []byte) {
			end := []byte(strings.Replace(string(k), "/k", "/z", 1))
			return &apipb.Span{Start: k, End: end}, k, end
		},
		"end": func(k []byte) (*apipb.Span, []byte, []byte) {
			return &apipb.Span{Start: []byte("r/"), End: append(k, 'z')}, []byte("r/"), append(k, 'z')
		},
	} {
		for name, use := range spanUses(bounds) {
			uses[name+"."+kind] = use
		}
	}
	for name, use := range uses {
		denials := 0
		for _, key := range []string{"rw/k", "r/k", "w/k", "x/k"} {
			ctx, cancel := context.WithCancel(t.Context())
			native, api := use.native(ctx, ann, []byte(key)), apiError(use.api(ctx, c, []byte(key)))
			cancel()
			denied := api.GetCode() == apipb.Code_PERMISSION_DENIED
			if denied != errors.Is(native, client.ErrDenied) ||
				api != nil && !denied && api.Code != apipb.Code_CONDITION_FAILED {
				t.Errorf("%s with %s: the API says %v, and the native protocol %v", name, key, api, native)
			}
			if denied {
				denials++
			}
		}
		if denials == 0 {
			t.Errorf("%s is never denied", name)
		}
	}
	c.expect(403, "GET", "/v1/keys/w/k", "")
	c.expect(403, "GET", "/v1/keys", "")
	c.expect(403, "PUT", "/v1/keys/w/k", "", "If-None-Match", "*")
	c.expect(403, "DELETE", "/v1/keys/r/k", "")
	c.expect(204, "PUT", "/v1/keys/w/k", "", "Idempotency-Key", "a")
	wantRecordsHidden(t, ann)
}

// wantRecordsHidden checks that a user cannot reach request records on the native protocol.
func wantRecordsHidden(t *testing.T, ann *client.Client) {
	record := kv.RequestRecordKey([]byte("hash"))
	for _, r := range []*kv.Request{
		{Verb: kv.VerbGet, Key: record}, {Verb: kv.VerbPut, Key: record},
		{Verb: kv.VerbGet, Key: kv.SessionsEnd()},
		{Verb: kv.VerbScan, Key: kv.SessionsEnd(), End: []byte{kv.SessionPrefix + 1}},
		{Verb: kv.VerbDeleteRange, Key: kv.SessionKey(kv.MaxSessionID), End: []byte{kv.SessionPrefix + 1}},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		resp, err := friend.Of(ann).Do(ctx, r)
		cancel()
		want := kv.CodeInvalid // a reserved key
		if r.End != nil {
			want = kv.CodeDenied
		}
		if err != nil || resp.Code != want {
			t.Errorf("%v of %x: %+v, %v, want %v", r.Verb, r.Key, resp, err, want)
		}
	}
}

func TestAPITokensAndRevocation(t *testing.T) {
	t.Parallel()
	r, root, _ := secured(t, map[string]access.Permissions{"a/": access.Read | access.Write}, withAPI)
	token, err := certs.NewUserToken(r.cfg.Certs)
	noErrors(t, err)
	hash := token.Hash()
	changeAccess(t, root, &adminpb.AccessChange{
		Name: "ann", What: &adminpb.AccessChange_AddToken{AddToken: &metapb.AccessToken{
			Hash: hash[:], ExpiresMillis: time.Now().Add(time.Hour).UnixMilli(),
		}},
	})
	nobody, plain, bearer := r.apiAs(t, ""), r.api(t), "Bearer "+token.String()
	nobody.expect(204, "PUT", "/v1/keys/a/k", "1", "Authorization", bearer)
	nobody.expect(403, "PUT", "/v1/keys/b", "1", "Authorization", bearer)
	nobody.expect(401, "GET", "/v1/keys/a/k", "")
	nobody.expect(401, "POST", "/v1/batch", `{"calls": [{"read": {}}]}`)
	plain.expect(401, "GET", "/v1/keys/a/k", "")
	if codeOf(nobody.Read(t.Context(), &apipb.ReadRequest{})) != apipb.Code_UNAUTHENTICATED ||
		errOf(plain.Read(t.Context(), &apipb.ReadRequest{})) == nil {
		t.Error("gRPC serves a caller without credentials")
	}
	watch, err := r.apiAs(t, "ann").Watch(t.Context(), &apipb.WatchRequest{Span: prefixOf("a/")})
	noErrors(t, err, errOf(watch.Recv()))
	changeAccess(t, root, &adminpb.AccessChange{Name: "ann", What: &adminpb.AccessChange_Remove{Remove: true}})
	noErrors(t, errOf(root.Put(t.Context(), []byte("a/k"), []byte(secret))))
	nobody.expect(401, "GET", "/v1/keys/a/k", "", "Authorization", bearer)
	var m *apipb.WatchResponse
	for err == nil && len(m.GetEvents()) == 0 {
		m, err = watch.Recv()
	}
	if codeOf(nil, err) != apipb.Code_PERMISSION_DENIED || r.log.count("audit: refused") == 0 {
		t.Errorf("the watch got %v, %v, or no refusal was audited", m, err)
	}
}

// A user's calls share one rate limit, however many connections they use, and appear in the node's
// records.
func TestAPICallsAreLimitedAndCounted(t *testing.T) {
	t.Parallel()
	r, root, _ := secured(t, map[string]access.Permissions{"a/": access.Read | access.Write}, withAPI,
		func(cfg *Config) { cfg.UserRate = 1 })
	c := r.apiAs(t, "ann")
	// Like a session from before the upgrade, it has no owner. Creating one would use up ann's rate.
	noErrors(t, errOf(friend.Of(root).Do(t.Context(), &kv.Request{Verb: kv.VerbPut, Key: kv.SessionKey(7)})))
	many := &apipb.ReadRequest{Keys: keysOf(strings.Fields(strings.Repeat("a/k ", 1000))...)}
	noErrors(t, errOf(c.Read(t.Context(), many))) // as costly as 1,000 gets
	r.apiAs(t, "ann").expect(429, "GET", "/v1/keys/a/k", "")
	noErrors(t, errOf(c.KeepAlive(t.Context(), &apipb.SessionRequest{Session: 7})))
	all, _ := r.n.api.Stats()
	if got := fmt.Sprint(all[0].Method, all[0].Codes); got != "Readmap[OK:1 OVERLOADED:1]" {
		t.Errorf("the metrics have %s", got)
	}
	conn, err := r.server.auth.Dial(r.cfg.Listen)
	noErrors(t, err)
	defer conn.Close()
	clients, err := activitypb.NewRequestsClient(conn).Clients(t.Context(), &activitypb.ClientsRequest{})
	noErrors(t, err)
	seen := map[string]string{}
	for _, c := range clients.Clients {
		seen[c.Protocol+" "+c.User] = c.LastOperation
	}
	if seen["api ann"] != "api-keep-alive" || seen["api-http ann"] != "api-read" {
		t.Errorf("the clients are %v", seen)
	}
}
