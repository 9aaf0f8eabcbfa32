package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func readCall(keys ...string) *apipb.BatchCall {
	return &apipb.BatchCall{Request: &apipb.BatchCall_Read{Read: &apipb.ReadRequest{Keys: keysOf(keys...)}}}
}

func commitCall(writes ...*apipb.Write) *apipb.BatchCall {
	return &apipb.BatchCall{Request: &apipb.BatchCall_Commit{Commit: &apipb.CommitRequest{Writes: writes}}}
}

// inOrder returns the results of n calls by index, and checks that each has exactly one.
func inOrder(t *testing.T, n int, messages []*apipb.BatchResponse) []*apipb.BatchResult {
	t.Helper()
	results := make([]*apipb.BatchResult, n)
	for _, m := range messages {
		if size := proto.Size(m); len(m.Results) > 1 && size > 256<<10 {
			t.Errorf("a message has %d results in %d bytes", len(m.Results), size)
		}
		for _, r := range m.Results {
			if results[r.Index] != nil {
				t.Fatalf("call %d has two results", r.Index)
			}
			results[r.Index] = r
		}
	}
	if i := slices.Index(results, nil); i >= 0 {
		t.Fatalf("call %d has no result", i)
	}
	return results
}

func (c *apiClient) batchOverGRPC(calls ...*apipb.BatchCall) []*apipb.BatchResult {
	c.t.Helper()
	stream, err := c.Batch(c.t.Context(), &apipb.BatchRequest{Calls: calls})
	for messages := []*apipb.BatchResponse(nil); ; {
		noErrors(c.t, err)
		var m *apipb.BatchResponse
		if m, err = stream.Recv(); errors.Is(err, io.EOF) {
			return inOrder(c.t, len(calls), messages)
		}
		messages = append(messages, m)
	}
}

func (c *apiClient) batchOverHTTP(calls ...*apipb.BatchCall) []*apipb.BatchResult {
	c.t.Helper()
	body, err := protojson.Marshal(&apipb.BatchRequest{Calls: calls})
	noErrors(c.t, err)
	var messages []*apipb.BatchResponse
	for line := range strings.Lines(c.expect(200, "POST", "/v1/batch", string(body)).body) {
		m := &apipb.BatchResponse{}
		noErrors(c.t, protojson.Unmarshal([]byte(line), m))
		messages = append(messages, m)
	}
	return inOrder(c.t, len(calls), messages)
}

// outcomes describes each result in a word.
func outcomes(results []*apipb.BatchResult) string {
	var words []string
	for _, r := range results {
		switch {
		case r.GetRead() != nil:
			words = append(words, fmt.Sprint(len(r.GetRead().Rows), "rows"))
		case r.GetCommit().GetVersion() != 0:
			words = append(words, "committed")
		case r.GetOversized():
			words = append(words, "oversized")
		default:
			words = append(words, r.GetError().GetCode().String())
		}
	}
	return strings.Join(words, " ")
}

func TestEachCallOfABatchHasItsOwnOutcome(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 3)
	c.write(putOf("k00", "v"), putOf("k01", "v"), putOf("k02", strings.Repeat("v", 300<<10)))
	limited := func(keys ...string) *apipb.BatchCall {
		call := readCall(keys...)
		call.MaxReadBytes = 1000
		return call
	}
	failing, once := commitCall(putOf("k00", "never")), commitCall(addOf("count", 1))
	failing.GetCommit().Conditions = []*apipb.Condition{
		{Key: []byte("k01"), Requirement: &apipb.Condition_Exists{}},
	}
	once.GetCommit().RequestId = "once"
	calls := []*apipb.BatchCall{
		readCall("k00"), readCall("missing"), readCall(""), readCall("k00", "k01", "k02"), {},
		commitCall(putOf("a", strings.Repeat("v", 1<<20))), failing, once, once, commitCall(addOf("k00", 1)),
		limited("k00"), limited("k02"), limited("k00", "k02"), readCall("k02"),
	}
	const want = "1rows 0rows INVALID_ARGUMENT 3rows INVALID_ARGUMENT " +
		"committed CONDITION_FAILED committed committed INVALID_ARGUMENT 1rows oversized oversized 1rows"
	for _, results := range [][]*apipb.BatchResult{c.batchOverGRPC(calls...), c.batchOverHTTP(calls...)} {
		if got := outcomes(results); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
	if count, _ := c.get("count"); count != "1" {
		t.Errorf("four deliveries of one request have added %s", count)
	}
	all, _ := r.n.api.Stats()
	for _, m := range all {
		if m.Method == "Commit" && m.Codes["CONDITION_FAILED"] != 2 || m.Method == "Batch" && m.Codes["OK"] != 2 {
			t.Errorf("the metrics have %s: %v", m.Method, m.Codes)
		}
	}
}

func TestAMalformedCallOfABatchFailsAlone(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.write(putOf("binary", "\xff"))
	unknown := commitCall(putOf("never", ""))
	unknown.GetCommit().Writes[0].ProtoReflect().SetUnknown(
		protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1))
	results := c.batchOverGRPC(unknown, commitCall(putOf("a", "1")))
	if got := outcomes(results); got != "INVALID_ARGUMENT committed" {
		t.Errorf("over gRPC: %s", got)
	}
	body := c.expect(200, "POST", "/v1/batch?encoding=text", `{"calls": [{"read": {"keys": ["a"]}}, 7,
		{"commit": {"writes": [{"key": "never", "put": "", "tll_ms": 1}]}}, {"read": {"keys": ["binary"]}}]}`).body
	if strings.Count(body, "INVALID_ARGUMENT") != 3 || !strings.Contains(body, `"key":"a","value":"1"`) {
		t.Errorf("over HTTP: %s", body)
	}
	for _, whole := range []string{`{"calls": [{}], "atomic": true}`, `{"calls": [{}`, `{"calls": {}}`, `[]`,
		`{"calls": [{}], "calls": [7]}`, `{"calls": [7]} x`} {
		c.expect(400, "POST", "/v1/batch", whole)
	}
	c.expect(400, "POST", "/v1/batch", `{"calls": []}`, "Idempotency-Key", "id")
	c.expect(404, "GET", "/v1/keys/never", "")
}

func TestBatchesUpToTheLimitAreServed(t *testing.T) {
	t.Parallel()
	_, c := apiNode(t)
	c.write(putOf("k", strings.Repeat("v", 2000)))
	for _, n := range []int{0, 1, 1024} {
		calls := slices.Repeat([]*apipb.BatchCall{readCall("k")}, n)
		got := outcomes(c.batchOverGRPC(calls...)) + outcomes(c.batchOverHTTP(calls...))
		if strings.Count(got, "1rows") != 2*n {
			t.Errorf("%d calls: %.200s", n, got)
		}
	}
	for _, calls := range [][]*apipb.BatchCall{
		slices.Repeat([]*apipb.BatchCall{readCall("k")}, 1025),
		slices.Repeat([]*apipb.BatchCall{readCall(make([]string, 10_000)...)}, 11),
	} {
		stream, err := c.Batch(t.Context(), &apipb.BatchRequest{Calls: calls})
		if noErrors(t, err); codeOf(stream.Recv()) != apipb.Code_TOO_LARGE {
			t.Errorf("%d calls were not refused", len(calls))
		}
	}
}

// reserveKey blocks the writers of a key, until release is called or five seconds have passed.
func reserveKey(t *testing.T, r *testNode, key string) (release func()) {
	t.Helper()
	env := friend.Of(r.open(t)).Env()
	request := kv.Request{
		Verb: kv.VerbReserve, Key: kv.UserKey(nil, []byte(key)), Ticket: 1, Limit: kv.TTLLimit(kv.MaxTurn),
	}
	send := func() {
		if resp, err := env.Do(t.Context(), new(request)); resp.Code != kv.CodeOK {
			t.Fatalf("%+v, %v", resp, err)
		}
	}
	send()
	request.Flags = kv.FlagDone
	return send
}

func TestABlockedCallDelaysNoOtherOfItsBatch(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	release := reserveKey(t, r, "blocked")
	impatient := commitCall(putOf("blocked", "late"))
	impatient.TimeoutMs = 1
	stream, err := c.Batch(t.Context(), &apipb.BatchRequest{Calls: []*apipb.BatchCall{
		commitCall(putOf("blocked", "v")), impatient, readCall("other"),
	}})
	noErrors(t, err)
	var messages []*apipb.BatchResponse
	for n := 0; n < 3; {
		if n == 2 {
			release()
		}
		m, err := stream.Recv()
		noErrors(t, err)
		if n += len(m.Results); (n == 3) != slices.ContainsFunc(m.Results,
			func(r *apipb.BatchResult) bool { return r.Index == 0 }) || n == 3 && len(m.Results) > 1 {
			t.Fatalf("the blocked call was not the last: %v", m)
		}
		messages = append(messages, m)
	}
	results := inOrder(t, 3, messages)
	failure := results[1].GetError()
	if results[0].GetCommit() == nil || failure == nil || results[2].GetRead() == nil ||
		failure.MaybeApplied != (failure.Code == apipb.Code_OUTCOME_UNKNOWN) {
		t.Errorf("got %v", results)
	}
}

func TestACancelledBatchReleasesItsMemory(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	c.write(putOf("k", strings.Repeat("v", 1<<20)))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	stream, err := c.Batch(ctx, &apipb.BatchRequest{Calls: slices.Repeat([]*apipb.BatchCall{readCall("k")}, 64)})
	noErrors(t, err, errOf(stream.Recv()))
	if r.n.memory.Stats().Reserved == 0 {
		t.Error("the unread results are not counted")
	}
	cancel()
	wait.NoError(t, "the memory to be released", func() error {
		if runtime.GC(); r.n.memory.Stats().Reserved > 0 {
			return fmt.Errorf("%+v", r.n.memory.Stats())
		}
		return nil
	})
}

// The node has room for eight such batches of calls. Small and large results are counted differently.
func TestUnreadResultsTakeNoCallsFromOthers(t *testing.T) {
	t.Parallel()
	reads := slices.Repeat([]*apipb.BatchCall{readCall("k")}, 1024)
	body, err := protojson.Marshal(&apipb.BatchRequest{Calls: reads})
	noErrors(t, err)
	for _, size := range []int{11 << 10, 13 << 10} {
		r, c := apiNode(t)
		c.write(putOf("k", strings.Repeat("v", size)))
		var unread []io.Closer
		for batches := range uint64(12) {
			response, err := c.web.Post(c.url+"/v1/batch", "application/json", bytes.NewReader(body))
			noErrors(t, err)
			unread = append(unread, response.Body)
			wait.NoError(t, "the reads to succeed", func() error {
				all, _ := r.n.api.Stats()
				if all[0].Method != "Read" || all[0].Codes["OK"] < 1024*(batches+1) {
					return fmt.Errorf("%s: %v", all[0].Method, all[0].Codes)
				}
				return nil
			})
		}
		for _, body := range unread {
			noErrors(t, body.Close())
		}
	}
}

func TestABatchWithoutResultsIsConfirmed(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	defer reserveKey(t, r, "k")()
	calls := []*apipb.BatchCall{commitCall(putOf("k", ""))}
	stream, err := c.Batch(t.Context(), &apipb.BatchRequest{Calls: calls})
	noErrors(t, err)
	if m, err := stream.Recv(); err != nil || len(m.Results) > 0 {
		t.Errorf("got %v, %v", m, err)
	}
}
