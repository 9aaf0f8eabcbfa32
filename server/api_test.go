package server

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func withAPI(cfg *Config) { cfg.API = "127.0.0.1:0" }

// apiClient calls a node's public API.
type apiClient struct {
	apipb.KVClient
	apipb.BatchKVClient
	t    *testing.T
	conn *grpc.ClientConn
	url  string
	web  *http.Client
}

func apiNode(t *testing.T, opts ...option) (*testNode, *apiClient) {
	t.Helper()
	r := startNode(t, nil, append(opts, withAPI, stableLeases)...)
	return r, r.api(t)
}

func (r *testNode) api(t *testing.T, opts ...grpc.DialOption) *apiClient {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+r.server.APIAddr(),
		append([]grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}, opts...)...)
	noErrors(t, err)
	web := &http.Client{Transport: &http.Transport{}}
	t.Cleanup(func() { _ = conn.Close(); web.CloseIdleConnections() })
	return &apiClient{
		apipb.NewKVClient(conn), apipb.NewBatchKVClient(conn), t, conn, "http://" + r.server.APIAddr(), web,
	}
}

// apiError returns the Error in a gRPC status, or nil for a success.
func apiError(err error) *apipb.Error {
	if err == nil {
		return nil
	}
	for _, detail := range status.Convert(err).Details() {
		if e, ok := detail.(*apipb.Error); ok {
			return e
		}
	}
	return &apipb.Error{Code: apipb.Code_INTERNAL, Message: "no details: " + err.Error()}
}

func codeOf(_ any, err error) apipb.Code { return apiError(err).GetCode() }

func putOf(key, value string) *apipb.Write {
	return &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Put{Put: []byte(value)}}
}

func addOf(key string, delta int64) *apipb.Write {
	return &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Add{Add: delta}}
}

func keysOf(keys ...string) (all [][]byte) {
	for _, key := range keys {
		all = append(all, []byte(key))
	}
	return all
}

func prefixOf(prefix string) *apipb.Span { return &apipb.Span{Prefix: []byte(prefix)} }

func (c *apiClient) write(writes ...*apipb.Write) uint64 {
	c.t.Helper()
	done, err := c.Commit(c.t.Context(), &apipb.CommitRequest{Writes: writes})
	noErrors(c.t, err)
	return done.Version
}

// get returns a key's value, or "", and the snapshot.
func (c *apiClient) get(key string) (value string, snapshot uint64) {
	c.t.Helper()
	got, err := c.Read(c.t.Context(), &apipb.ReadRequest{Keys: keysOf(key)})
	noErrors(c.t, err)
	for _, row := range got.Rows {
		value = string(row.Value)
	}
	return value, got.Snapshot
}

// answer is an HTTP response.
type answer struct {
	*http.Response
	body string
}

func (a answer) failure() (code, message string) {
	var body struct {
		Error struct{ Code, Message string }
	}
	_ = json.Unmarshal([]byte(a.body), &body) // a value need not be JSON
	return body.Error.Code, body.Error.Message
}

// do sends a request whose target is not changed. headers are pairs of names and values.
func (c *apiClient) do(method, target, body string, headers ...string) answer {
	c.t.Helper()
	r, err := http.NewRequestWithContext(c.t.Context(), method, c.url, strings.NewReader(body))
	noErrors(c.t, err)
	r.URL.Opaque = target
	for pair := range slices.Chunk(headers, 2) {
		if r.Header.Add(pair[0], pair[1]); pair[0] == "Host" {
			r.Host = pair[1]
		}
	}
	response, err := c.web.Do(r)
	noErrors(c.t, err)
	data, err := io.ReadAll(response.Body)
	noErrors(c.t, err, response.Body.Close())
	return answer{response, string(data)}
}

// expect is do for a request that must get a status.
func (c *apiClient) expect(want int, method, target, body string, headers ...string) answer {
	c.t.Helper()
	a := c.do(method, target, body, headers...)
	if a.StatusCode != want {
		c.t.Errorf("%s %.80s %q: status %d, want %d: %.300s", method, target, headers, a.StatusCode, want, a.body)
	}
	return a
}

func TestTheAPIIsOffByDefault(t *testing.T) {
	t.Parallel()
	if r := startNode(t, nil); len(r.server.clientPorts()) > 0 || r.n.api != nil {
		t.Errorf("the node serves %v", r.server.clientPorts())
	}
}

// All pages of a read together are the keys and spans of one snapshot, whatever ends each page.
func TestAPIReadsContinueAtTheirSnapshot(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 4)
	var all []string
	for i := range 60 {
		all = append(all, fmt.Sprintf("k%02d/%d", i/15, 10+i))
		c.write(putOf(all[i], strings.Repeat("v", 1+i%4*(100<<10))))
	}
	backward := slices.Clone(all)
	slices.Reverse(backward)
	for _, limit := range []uint32{0, 1, 7, 60} {
		for _, reverse := range []bool{false, true} {
			request := &apipb.ReadRequest{
				Keys: keysOf(append([]string{"missing"}, all[5:45]...)...), Limit: limit, Reverse: reverse,
				Spans: []*apipb.Span{prefixOf("k"), prefixOf("none"), {Start: []byte("z"), End: []byte("a")}},
			}
			want := slices.Concat(all[5:45], map[bool][]string{false: all, true: backward}[reverse])
			var got []string
			for more := true; more; more = request.Cursor != "" {
				page, err := c.Read(t.Context(), request)
				noErrors(t, err)
				if len(page.Rows) == 0 || limit > 0 && len(page.Rows) > int(limit) {
					t.Fatalf("a page has %d rows with a limit of %d", len(page.Rows), limit)
				}
				for _, row := range page.Rows {
					got = append(got, string(row.Key))
				}
				if request.Cursor == "" {
					c.write(putOf("k02/later", ""))
				}
				request.Cursor = page.Cursor
			}
			if !slices.Equal(got, want) {
				t.Errorf("limit %d, reverse %v: got %q", limit, reverse, got)
			}
			c.expect(204, "DELETE", "/v1/keys/k02/later", "")
		}
	}
}

// The first pages of spans are fetched in groups, and some of them are incomplete or too large.
func TestAPIReadsManySpansInOrder(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 4)
	var spans []*apipb.Span
	var keys [][]string // of each span
	for i := range 40 {
		prefix := fmt.Sprintf("k%02d/%02d/", i%4, i)
		spans, keys = append(spans, prefixOf(prefix)), append(keys, nil)
		for j := range i % 5 {
			keys[i] = append(keys[i], fmt.Sprint(prefix, j))
			c.write(putOf(keys[i][j], strings.Repeat("v", 1+i/30*(i%3)*(600<<10))))
		}
	}
	for _, reverse := range []bool{false, true} {
		for _, limit := range []uint32{0, 7, 50} {
			request := &apipb.ReadRequest{Spans: spans, Limit: limit, Reverse: reverse}
			var got []string
			for more := true; more; more = request.Cursor != "" {
				page, err := c.Read(t.Context(), request)
				noErrors(t, err)
				for _, row := range page.Rows {
					got = append(got, string(row.Key))
				}
				request.Cursor = page.Cursor
			}
			if !slices.Equal(got, slices.Concat(keys...)) {
				t.Errorf("limit %d, reverse %v: got %q", limit, reverse, got)
			}
		}
		for _, k := range keys {
			slices.Reverse(k)
		}
	}
}

// The highest clock of the leaders is not enough for strict serializability, so every read of the
// present that crosses ranges must be checked.
func TestAPIReadsAcrossRangesAreChecked(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 3)
	for _, request := range []*apipb.ReadRequest{
		{Keys: keysOf("k00", "k02")},
		{Spans: []*apipb.Span{prefixOf("k")}},
	} {
		before := answered(t, r, kv.VerbNodeRead) + answered(t, r, kv.VerbRefresh)
		_, err := c.Read(t.Context(), request)
		if err != nil || answered(t, r, kv.VerbNodeRead)+answered(t, r, kv.VerbRefresh) == before {
			t.Errorf("%v was not checked: %v", request, err)
		}
	}
}

// Values that keys_only leaves out are fetched all the same, so they must end the page.
func TestAPIReadsOfKeysBoundWhatTheyFetch(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.write(putOf("large", strings.Repeat("v", 600<<10)))
	page, err := c.Read(t.Context(),
		&apipb.ReadRequest{Keys: slices.Repeat(keysOf("large"), 200), KeysOnly: true})
	if err != nil || len(page.Rows) != 1 || len(page.Rows[0].Value) > 0 || page.Cursor == "" {
		t.Errorf("got %d rows and the cursor %q: %v", len(page.GetRows()), page.GetCursor(), err)
	}
}

// A second conflict reserves the keys, so the next attempt commits although another writer wants
// them. The first reserves nothing, because its caller may not retry.
func TestAPIRetryTokensGiveATransactionItsTurn(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	_, snapshot := c.get("k")
	c.write(putOf("k", "1"))
	request := &apipb.CommitRequest{
		RequestId: "1", Snapshot: snapshot - 2000<<18, Issued: snapshot, // a slow one is kept longer
		ReadKeys: keysOf("k"), Writes: []*apipb.Write{putOf("k", "slow")},
	}
	_, err := c.Commit(t.Context(), request)
	request.RequestId, request.RetryToken = "again", apiError(err).GetRetryToken()
	if token, _ := base64.RawURLEncoding.DecodeString(request.RetryToken); len(token) == 0 ||
		token[0] != 0 { // the ticket of its reservations
		t.Fatalf("the first conflict has the token %q: %v", token, err)
	}
	var trailers metadata.MD
	_, err = c.Commit(t.Context(), request, grpc.Trailer(&trailers))
	e := apiError(err)
	if e.GetCode() != apipb.Code_CONFLICT || e.MaybeApplied || e.RetryToken == "" ||
		fmt.Sprint(trailers["flotilla-code"], trailers["flotilla-maybe-applied"],
			trailers["flotilla-retry-token"]) != "[CONFLICT] [false] ["+e.RetryToken+"]" {
		t.Fatalf("got %v with the trailers %v", e, trailers)
	}
	impatient, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, request.Snapshot = c.get("k")
	rival := &apipb.CommitRequest{
		Snapshot: request.Snapshot, ReadKeys: keysOf("k"), Writes: []*apipb.Write{putOf("k", "rival")},
	}
	rivalDone := make(chan error, 1)
	go func() { _, err := r.api(t).Commit(t.Context(), rival); rivalDone <- err }()
	<-impatient.Done()
	request.RequestId, request.RetryToken = "2", e.RetryToken
	if _, err := c.Commit(t.Context(), request); err != nil {
		t.Errorf("the second attempt: %v", err)
	}
	if code := codeOf(nil, wait.Receive(t, "the rival", rivalDone)); code != apipb.Code_CONFLICT {
		t.Errorf("the rival got %v", code)
	}
}

// Each bad request is refused with its cause, and stores nothing.
func TestAPIRefusesBadInput(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.write(putOf("a", "1"), putOf("b", "\xff"))
	page, err := c.Read(t.Context(), &apipb.ReadRequest{Spans: []*apipb.Span{{}}, Limit: 1})
	noErrors(t, err)
	const commit, read, bad = "/v1/commit?encoding=text", "/v1/read?encoding=text", "INVALID_ARGUMENT"
	put := func(fields string) string { return `{` + fields + `,"writes":[{"key":"x","put":"1"}]}` }
	future := fmt.Sprint(page.Snapshot + 3_600_000<<18)
	for _, x := range [][4]string{
		{commit, `{"writes":`, bad, "not a valid CommitRequest"},
		{commit, ``, bad, "empty"},
		{commit, `{"writes":` + strings.Repeat("[", 1<<20), bad, "not a valid"},
		{commit, put(`"condition":[]`), bad, `unknown field "condition"`},
		{"/v1/commit", `{"writes":[{"key":"my key","put":"1"}]}`, bad, "encoding=text"},
		{commit + "&ttl=1s", put(`"issued":0`), bad, `"ttl"`},
		{commit, put(`"snapshot":` + future), bad, "future"},
		{commit, put(`"request_id":"r","issued":"18446744073709551615"`), bad, "future"},
		{commit, put(`"read_keys":["a"]`), bad, "snapshot"},
		{commit, put(`"retry_token":"` + page.Cursor + `"`), bad, "retry_token"},
		{commit, put(`"conditions":[{"key":"a"}]`), bad, "condition 0"},
		{commit, put(`"request_id":"` + strings.Repeat("r", 257) + `"`), "TOO_LARGE", "256"},
		{commit, `{"writes":[{"key":"x","put":"1"},{"key":"y"}]}`, bad, "write 1"},
		{commit, `{"writes":[{"key":"x","put":"1"},{"put":"1"}]}`, bad, "empty"},
		{commit, `{"writes":[{"key":"x","put":"1"},{"key":"b","add":1}]}`, bad, "integer"},
		{commit, `{"writes":[{"key":"x","put":"1","ttl_ms":0}]}`, bad, "positive"},
		{commit, `{"writes":[{"key":"x","put":"1","ttl_ms":"18446744073709551615"}]}`, bad, "100 years"},
		{commit, `{"writes":[{"key":"x","put":"1","session":7}]}`, "SESSION_ENDED", "ended"},
		{commit, `{"writes":[{"key":"x","put":"` + strings.Repeat("v", 9<<20) + `"}]}`, "TOO_LARGE", "max-value"},
		{commit, `{"writes":[` + strings.Repeat("{},", 200_000) + `{}]}`, "TOO_LARGE", "100000"},
		{read, `{"keys":["b"]}`, bad, "UTF-8"},
		{read, `{"keys":["a"],"snapshot":` + future + `}`, bad, "future"},
		{read, `{"keys":["a"],"snapshot":1}`, "VERSION_TOO_OLD", "gc-window"},
		{read, `{"spans":[{}],"cursor":"A` + page.Cursor[1:] + `"}`, bad, "cursor"},
		{read, `{"spans":[{"prefix":"a"}],"cursor":"` + page.Cursor + `"}`, bad, "cursor"},
		{"/v1/watch", `{"after":` + future + `}`, bad, "future"},
		{"/v1/delete-range", `{}`, bad, "all"},
		{"/v1/delete-range", `{"span":{"prefix":""}}`, bad, "all"},
		{"/v1/create-session", `{"ttl_ms":5}`, bad, "TTL"},
		{"/v1/keep-alive", `{}`, bad, "not a session"},
		{"/v2/read", `{}`, bad, "no route"},
	} {
		a := c.do("POST", x[0], x[1])
		if code, message := a.failure(); code != x[2] || !strings.Contains(message, x[3]) ||
			!strings.Contains(a.body, `"maybe_applied":false`) {
			t.Errorf("%s %.80s: got %.300s, want %s with %q", x[0], x[1], a.body, x[2], x[3])
		}
	}
	unknown := putOf("x", "1")
	unknown.ProtoReflect().SetUnknown([]byte{15 << 3, 1})
	for want, writes := range map[string][]*apipb.Write{
		"unknown field 15": {unknown}, "32 MiB": {putOf("x", strings.Repeat("v", 33<<20))},
		"100000": slices.Repeat([]*apipb.Write{{}}, 200_000),
	} {
		_, err := c.Commit(t.Context(), &apipb.CommitRequest{Writes: writes})
		if e := apiError(err); e.GetCode() == apipb.Code_INTERNAL || !strings.Contains(e.GetMessage(), want) {
			t.Errorf("got %v, want %q", e, want)
		}
	}
	if a := c.do("GET", "/v1/keys?keys_only", ""); strings.Count(a.body, `"key"`) != 2 {
		t.Errorf("the keys are %s", a.body)
	}
}

// A caller who reads nothing holds a bounded amount of memory, and only until it disconnects.
func TestAPISlowReadersAreBounded(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t, func(cfg *Config) { cfg.ClientBytes = 16 << 20 })
	c.write(putOf("big", strings.Repeat("v", 1<<20)))
	read := &apipb.ReadRequest{Keys: keysOf("big")}
	stalled := r.api(t, grpc.WithStaticStreamWindowSize(64<<10))
	for range 40 {
		s, err := stalled.conn.NewStream(t.Context(), &grpc.StreamDesc{}, apipb.KV_Read_FullMethodName)
		noErrors(t, err, s.SendMsg(read))
	}
	var codes map[string]uint64
	wait.For(t, "the calls to be answered, or to wait", func() bool {
		all, _ := r.n.api.Stats()
		codes = all[0].Codes
		return all[0].Method == "Read" &&
			int(codes["OK"]+codes["OVERLOADED"])+r.n.memory.Stats().Waiting == 40
	})
	if codes["OK"] > 16 {
		t.Errorf("the node holds %d responses of 1 MiB", codes["OK"])
	}
	c.write(putOf("small", "1"))
	if value, _ := c.get("small"); value != "1" {
		t.Errorf("a small read returned %q", value)
	}
	noErrors(t, stalled.conn.Close())
	eventually(t, "the memory to be released", func(ctx context.Context) error {
		_, err := c.Read(ctx, read)
		return err
	})
	for range 40 { // so is that of responses that were read
		c.get("big")
		c.expect(200, "GET", "/v1/keys/big", "")
	}
}

// A batch that is larger than a gRPC client accepts arrives in parts, also after a pause.
func TestAPIWatchesSplitLargeBatches(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	watch, err := c.Watch(ctx, &apipb.WatchRequest{Span: prefixOf("k")})
	noErrors(t, err)
	first, err := watch.Recv()
	if err != nil || first.Version == 0 || len(first.Events) > 0 {
		t.Fatalf("the first response is %v, %v", first, err)
	}
	var writes []*apipb.Write
	for i := range 12 {
		writes = append(writes, putOf(fmt.Sprint("k", i), strings.Repeat("v", 500<<10)))
	}
	versions := []uint64{c.write(writes...), c.write(writes...)}
	for events := 0; events < 24; {
		m, err := watch.Recv()
		noErrors(t, err)
		events += len(m.Events)
		if m.Version != 0 && (events%12 != 0 || events > 0 && m.Version < versions[events/12-1]) {
			t.Fatalf("version %d is complete after %d events", m.Version, events)
		}
	}
	cancel()
	wait.For(t, "the watch to end", func() bool {
		_, watches := r.n.api.Stats()
		return watches == 0
	})
}

func TestAPIAnswersTheDefaultCheckOfHaproxy(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.expect(200, "OPTIONS", "/", "")
	c.expect(200, "OPTIONS", "/healthz", "")
}

// A stopping node fails its health checks, and sends watchers elsewhere.
func TestAPIDrains(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	c.expect(200, "GET", "/healthz", "")
	health, err := grpc_health_v1.NewHealthClient(c.conn).Watch(t.Context(),
		&grpc_health_v1.HealthCheckRequest{Service: "flotilla.v1.KV"})
	noErrors(t, err)
	watch, err := c.Watch(t.Context(), &apipb.WatchRequest{})
	noErrors(t, err)
	_, err = watch.Recv()
	serving, healthErr := health.Recv()
	lines, httpErr := c.web.Post(c.url+"/v1/watch", "", strings.NewReader("{}"))
	noErrors(t, err, healthErr, httpErr)
	defer lines.Body.Close()
	r.stop()
	stopping, err := health.Recv()
	if got := fmt.Sprint(serving.GetStatus(), stopping.GetStatus(), err); got != "SERVING NOT_SERVING <nil>" {
		t.Errorf("health: %s", got)
	}
	for err == nil {
		_, err = watch.Recv()
	}
	text, _ := io.ReadAll(lines.Body)
	if codeOf(nil, err) != apipb.Code_UNAVAILABLE || !bytes.Contains(text, []byte(`{"error":{"code":"UNAVAILABLE"`)) {
		t.Errorf("the watches ended with %v and %s", err, text)
	}
}
