package process

import (
	"bytes"
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/testport"
)

var (
	apiCommits = flag.Int64("api.commits", 4000, "commits of TestAPICommitsApplyOnceThroughFaults")
	apiBatched = flag.Int("api.batched", apiWorkers/2, "how many of its workers share batches")
)

const (
	apiWorkers   = 48
	apiRegisters = 1000
)

// unreliableProxy sends requests to the nodes in turn. It loses requests and responses, and delivers
// requests twice, late, or both.
type unreliableProxy struct {
	nodes        []string
	web          *http.Client
	next, faults atomic.Int64
	late         sync.WaitGroup
}

func (p *unreliableProxy) deliver(path string, body []byte) (status int, answer []byte) {
	node := p.nodes[p.next.Add(1)%int64(len(p.nodes))]
	r, err := p.web.Post("http://"+node+path+"?timeout=2s", "application/json", bytes.NewReader(body))
	if err != nil {
		return http.StatusBadGateway, nil
	}
	defer r.Body.Close()
	if answer, err = io.ReadAll(r.Body); err != nil {
		return http.StatusBadGateway, nil
	}
	return r.StatusCode, answer
}

func (p *unreliableProxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	const lose, loseResponse, duplicate, duplicateLate, delay, faults = 0, 1, 2, 3, 4, 5
	fault := rand.IntN(4 * faults)
	if fault < faults {
		p.faults.Add(1)
	}
	if fault == duplicate || fault == duplicateLate || fault == delay {
		path := r.URL.Path
		p.late.Go(func() {
			if fault != duplicate {
				time.Sleep(rand.N(time.Millisecond << rand.IntN(12)))
			}
			p.deliver(path, body)
		})
	}
	status, answer := http.StatusBadGateway, []byte(nil)
	if fault != lose && fault != delay {
		status, answer = p.deliver(r.URL.Path, body)
	}
	if fault == loseResponse {
		status, answer = http.StatusBadGateway, nil
	}
	w.WriteHeader(status)
	_, _ = w.Write(answer)
}

// apiWorker runs transactions as docs/guide/api.md tells a client to.
type apiWorker struct {
	t         *testing.T
	ctx       context.Context
	url       string
	web       *http.Client
	batcher   *apiBatcher // nil if it sends its calls on their own
	name      string
	attempts  int
	committed []*observedTxn
}

// call sends a request until it has an answer. It returns false for a conflict, with its token.
func (w *apiWorker) call(path string, request, response proto.Message) (ok bool, token string) {
	for w.ctx.Err() == nil {
		var e *apipb.Error
		if w.batcher != nil {
			e = w.batcher.send(request, response)
		} else {
			e = w.send(path, request, response)
		}
		if e == nil {
			return true, ""
		}
		switch e.Code {
		case apipb.Code_CONFLICT, apipb.Code_REQUEST_ABORTED:
			return false, e.RetryToken
		case 0, apipb.Code_UNAVAILABLE, apipb.Code_OUTCOME_UNKNOWN, apipb.Code_OVERLOADED:
			time.Sleep(time.Millisecond)
		default:
			w.t.Errorf("%v: %v", request, e)
			return false, ""
		}
	}
	return false, ""
}

// send makes one attempt. Without an answer, the error has no code.
func (w *apiWorker) send(path string, request, response proto.Message) *apipb.Error {
	answer, e := postJSON(w.web, w.url+path, request)
	if e == nil && protojson.Unmarshal(answer, response) != nil {
		return &apipb.Error{}
	}
	return e
}

func postJSON(web *http.Client, url string, request proto.Message) (answer []byte, e *apipb.Error) {
	body, _ := protojson.Marshal(request)
	r, err := web.Post(url, "application/json", bytes.NewReader(body))
	if err != nil {
		return nil, &apipb.Error{}
	}
	answer, _ = io.ReadAll(r.Body)
	if _ = r.Body.Close(); r.StatusCode == http.StatusOK {
		return answer, nil
	}
	e = &apipb.Error{}
	_ = protojson.Unmarshal(bytes.TrimSuffix(bytes.TrimPrefix(answer, []byte(`{"error":`)), []byte("}\n")), e)
	return nil, e
}

// apiBatcher sends the calls that its workers make within a few milliseconds as one batch.
type apiBatcher struct {
	url     string
	web     *http.Client
	mu      sync.Mutex
	open    *sharedBatch
	largest atomic.Int64 // calls in a batch
}

type sharedBatch struct {
	calls   []*apipb.BatchCall
	results map[uint32]*apipb.BatchResult
	done    chan struct{}
}

// send is like apiWorker.send. The first caller of a batch sends it.
func (b *apiBatcher) send(request, response proto.Message) *apipb.Error {
	call := &apipb.BatchCall{}
	if read, ok := request.(*apipb.ReadRequest); ok {
		call.Request = &apipb.BatchCall_Read{Read: read}
	} else {
		call.Request = &apipb.BatchCall_Commit{Commit: request.(*apipb.CommitRequest)}
	}
	b.mu.Lock()
	if b.open == nil {
		b.open = &sharedBatch{results: map[uint32]*apipb.BatchResult{}, done: make(chan struct{})}
	}
	batch, index := b.open, len(b.open.calls)
	batch.calls = append(batch.calls, call)
	b.largest.Store(max(b.largest.Load(), int64(index+1)))
	b.mu.Unlock()
	if index == 0 {
		b.run(batch)
	}
	<-batch.done
	switch r := batch.results[uint32(index)]; {
	case r.GetRead() != nil:
		proto.Merge(response, r.GetRead())
	case r.GetCommit() != nil:
		proto.Merge(response, r.GetCommit())
	default:
		return cmp.Or(r.GetError(), &apipb.Error{})
	}
	return nil
}

func (b *apiBatcher) run(batch *sharedBatch) {
	defer close(batch.done)
	time.Sleep(3 * time.Millisecond)
	b.mu.Lock()
	b.open = nil
	b.mu.Unlock()
	answer, _ := postJSON(b.web, b.url+"/v1/batch", &apipb.BatchRequest{Calls: batch.calls})
	for line := range bytes.Lines(answer) {
		var m apipb.BatchResponse
		_ = protojson.Unmarshal(line, &m) // a line that was cut short has no results
		for _, r := range m.Results {
			batch.results[r.Index] = r
		}
	}
}

func anyRegister() []byte { return fmt.Appendf(nil, "r/%03d", rand.IntN(1+rand.IntN(apiRegisters))) }

// transact runs one transaction. It reads up to three registers, in one call or two, and overwrites
// some of them with its ID. It also adds to the key that its ID names, which counts its effects.
func (w *apiWorker) transact() {
	keys, token := [][]byte{anyRegister(), anyRegister(), anyRegister()}[:rand.IntN(4)], ""
	writes, first := rand.IntN(len(keys)+1), max(len(keys)-rand.IntN(2), 0)
	for ok := false; !ok && w.ctx.Err() == nil && !w.t.Failed(); {
		w.attempts++
		txn := &observedTxn{
			id: fmt.Sprint(w.name, "-", w.attempts), began: time.Now(), reads: map[string]string{},
		}
		commit := &apipb.CommitRequest{RequestId: txn.id, ReadKeys: keys, RetryToken: token,
			Writes: []*apipb.Write{
				{Key: []byte("once/" + txn.id), Operation: &apipb.Write_Add{Add: 1}},
			}}
		for _, some := range [][][]byte{keys[:first], keys[first:]} {
			if len(some) == 0 {
				continue
			}
			var got apipb.ReadResponse
			w.call("/v1/read", &apipb.ReadRequest{Keys: some, Snapshot: commit.Snapshot}, &got)
			commit.Snapshot = got.Snapshot
			for _, key := range some {
				txn.reads[string(key)] = ""
			}
			for _, row := range got.Rows {
				txn.reads[string(row.Key)] = string(row.Value)
			}
		}
		if writes == 0 && len(keys) > 0 && first == len(keys) { // one read is current by itself
			txn.ended = time.Now()
			w.committed = append(w.committed,
				&observedTxn{began: txn.began, ended: txn.ended, reads: txn.reads})
		}
		for _, key := range keys[:writes] {
			txn.writes = append(txn.writes, string(key))
			commit.Writes = append(commit.Writes,
				&apipb.Write{Key: key, Operation: &apipb.Write_Put{Put: []byte(txn.id)}})
		}
		if writes == 2 { // without an addition, it can be a parallel commit
			commit.Writes[0].Operation = &apipb.Write_Put{Put: []byte("1")}
		}
		if commit.SingleUseId = rand.IntN(3) > 0; commit.SingleUseId {
			var now apipb.ReadResponse
			w.call("/v1/read", &apipb.ReadRequest{}, &now)
			if commit.Issued = now.Snapshot; rand.IntN(2) == 0 {
				slices.Reverse(commit.Writes) // a contended key guards the request
			}
		}
		var done apipb.CommitResponse
		if ok, token = w.call("/v1/commit", commit, &done); ok {
			txn.ended, txn.version = time.Now(), done.Version
			w.committed = append(w.committed, txn)
		}
	}
}

// Every commit that was acknowledged is applied once, at the version that was reported, and no other
// is applied. The history is strictly serializable.
func TestAPICommitsApplyOnceThroughFaults(t *testing.T) {
	long(t)
	c := newCluster(t, 3, "--range-size=1MiB")
	web := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 4 * apiWorkers}, Timeout: time.Minute}
	p := &unreliableProxy{nodes: testport.Draw(t, 3), web: web}
	for i, n := range c.Nodes {
		n.Flags = append(n.Flags, "--api", p.nodes[i])
	}
	c.StartAll()
	front := httptest.NewServer(p)
	defer front.Close()
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	var started, finished atomic.Int64
	var enough atomic.Bool
	workers := make([]*apiWorker, apiWorkers)
	batcher := &apiBatcher{url: front.URL, web: web}
	defer func() {
		if *apiBatched > 1 && batcher.largest.Load() < 2 {
			t.Error("no calls have shared a batch")
		}
	}()
	for i := range workers {
		workers[i] = &apiWorker{t: t, ctx: ctx, url: front.URL, web: web, name: fmt.Sprint(i)}
		if i < *apiBatched {
			workers[i].batcher = batcher
		}
		running.Go(func() {
			for (started.Add(1) <= *apiCommits || !enough.Load()) && ctx.Err() == nil && !t.Failed() {
				workers[i].transact()
			}
			finished.Add(1)
		})
	}
	kills, splits, merges := 0, 0, 0
	for finished.Load() < apiWorkers {
		for _, at := range []string{string(anyRegister()), fmt.Sprint("once/", rand.IntN(apiWorkers))} {
			if c.Flotilla("ranges", "split", "--at", at).Code == 0 {
				splits++
			}
		}
		if all := c.userRanges(); len(all) > 3 &&
			c.Flotilla("ranges", "merge", all[rand.IntN(len(all)-1)]).Code == 0 {
			merges++
		}
		victim := c.Nodes[rand.IntN(len(c.Nodes))]
		victim.Kill()
		time.Sleep(rand.N(time.Second))
		victim.Start()
		c.AwaitHealthy(2 * time.Minute)
		kills++
		t.Logf("kill %d, after %d transactions", kills, started.Load())
		enough.Store(kills >= 3 && merges > 0)
		// A dead node's locks stall the workers for seconds, so let them catch up.
		for next := started.Load() + *apiCommits/12; started.Load() < next && finished.Load() == 0; {
			time.Sleep(10 * time.Millisecond)
		}
	}
	front.Close()
	p.late.Wait()
	var history []*observedTxn
	attempts := 0
	for _, w := range workers {
		history, attempts = append(history, w.committed...), attempts+w.attempts
	}
	commits := wantAppliedOnce(t, c.Open(), history)
	if err := checkStrictlySerializable(history); err != nil {
		t.Error(err)
	}
	t.Logf("%d commits in %d attempts, with %d proxy faults, %d kills, %d splits and %d merges by command",
		commits, attempts, p.faults.Load(), kills, splits, merges)
}

// userRanges returns the IDs of the ranges that hold user keys, in key order.
func (c *cluster) userRanges() (ids []string) {
	for line := range strings.Lines(c.Flotilla("ranges", "ls").Stdout) {
		if strings.Contains(line, `"r/`) || strings.Contains(line, `"once/`) {
			ids = append(ids, strings.Fields(line)[0])
		}
	}
	return ids
}

func wantAppliedOnce(t *testing.T, c *client.Client, history []*observedTxn) (commits int) {
	versions := map[string]uint64{}
	for _, txn := range history {
		if txn.id != "" {
			versions["once/"+txn.id] = txn.version
		}
	}
	for row, err := range c.Scan(t.Context(), []byte("once/"), []byte("once0")) {
		if err != nil {
			t.Fatal(err)
		}
		if want := versions[string(row.Key)]; string(row.Value) != "1" || uint64(row.Version) != want {
			t.Fatalf("%s was applied %s times, last at version %d, and acknowledged at version %d",
				row.Key, row.Value, row.Version, want)
		}
		commits++
	}
	if commits != len(versions) {
		t.Errorf("%d commits were acknowledged, and %d applied", len(versions), commits)
	}
	return commits
}
