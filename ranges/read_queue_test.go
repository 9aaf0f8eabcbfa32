package ranges

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A client that scans heavily must not delay point reads or other ranges.
func TestAReadOfOneKeyDoesNotWaitBehindManyScans(t *testing.T) {
	t.Parallel()
	var scans []func()
	s := newSpace(t, func(c *Config) { c.Scan = func(job func()) { scans = append(scans, job) } })
	l := s.leader(s.id)
	var lists []*call
	for range 3 * maxScansPerJob {
		lists = append(lists, l.start(s.query(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})))
	}
	l.start(s.request(put("k", "v"))) // a get that conflicts with a write needs a reader
	l.step()
	get := s.query(&pb.RangeRequest{Key: []byte("k")})
	get.Limit = 1
	wantCode(t, l.do(get), kv.CodeOK)
	jobs := 0
	for ; len(scans) > 0; jobs++ {
		if lists[jobs*maxScansPerJob].resp != nil {
			t.Fatalf("%d jobs have served more than their share", jobs)
		}
		job := scans[0]
		scans = scans[1:]
		job()
	}
	if jobs != 3 {
		t.Errorf("the scans took %d jobs", jobs)
	}
}

// Abandoned scans must not keep a range busy after the load ends, but a range with slow readers
// must still serve some.
func TestScansThatHaveWaitedTooLongAreRefused(t *testing.T) {
	t.Parallel()
	everything := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	for name, c := range map[string]struct {
		request func(*space) *kv.Request
		served  int
	}{
		"questions": {func(s *space) *kv.Request { return s.query(everything) }, maxScansPerJob},
		"programs": {func(s *space) *kv.Request {
			return s.request(exclusiveTxn(put("k", "v")))
		}, 1},
	} {
		s := newSpace(t, nil)
		l := s.leader(s.id)
		var calls []*call
		for range 5 * maxScansPerJob {
			calls = append(calls, l.start(c.request(s)))
		}
		l.holdJobs = true
		s.runUntilIdle()
		l.holdJobs = false
		s.wall += maxScanWait.Milliseconds() + 1
		s.runUntilIdle()
		served := 0
		for _, call := range calls {
			if call.resp.Code == kv.CodeOK {
				served++
			} else {
				wantCode(t, call.resp, kv.CodeOverloaded)
			}
		}
		if served != c.served {
			t.Errorf("%d of %d %s are served, want %d", served, len(calls), name, c.served)
		}
		wantCode(t, l.do(c.request(s)), kv.CodeOK)
	}
}

// Gets are slow if they load large values. However many of those wait, they must not end a session,
// or keep the readers from another range.
func TestSlowGetsDelayNoKeepAliveOrOtherRange(t *testing.T) {
	t.Parallel()
	session := kv.SessionKey(testSession)
	keepAlive := kv.Request{Verb: kv.VerbKeepAlive, Key: session, Limit: kv.TTLLimit(testTTL)}
	for name, c := range map[string]struct {
		slowKey   []byte
		bystander kv.Request
	}{
		"get in another range":        {key("k"), kv.Request{Verb: kv.VerbGet, Key: session}},
		"keep-alive in another range": {key("k"), keepAlive},
		"keep-alive in their range":   {session, keepAlive},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSessionWorld(t)
			l := s.leader(1)
			if s.leader(2) != l {
				t.Fatal("the ranges have different leaders")
			}
			wantAheadOfSlowGets(t, l, kv.Request{Verb: kv.VerbGet, Key: c.slowKey}, c.bystander)
		})
	}
}

// A node reads a keyspace's revision and permissions before it renews a lease.
func TestSlowGetsDelayNoStepOfALeaseRenewal(t *testing.T) {
	t.Parallel()
	status := keyspace.Encode(&pb.StatusRequest{})
	guard := &keyspace.Guard{Digest: keyspace.Unchecked}
	for name, query := range map[string][]byte{
		"revision":        status,
		"permissions":     keyspace.AuthQuery(),
		"guarded":         guard.Wrap(status),
		"a missing lease": keyspace.Encode(&pb.LeaseTimeToLiveRequest{ID: 7}),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSpace(t, nil)
			short := kv.Request{Verb: kv.VerbAsk, Key: s.head, Limit: kv.ShortQuery}
			get, step := short, short
			get.Value, step.Value = keyspace.Encode(&pb.RangeRequest{Key: []byte("k")}), query
			wantAheadOfSlowGets(t, s.leader(s.id), get, step)
		})
	}
}

// wantAheadOfSlowGets submits a request behind a backlog, with a single reader. The node must have
// no lease, so that every read needs that reader.
func wantAheadOfSlowGets(t *testing.T, l *node, get, bystander kv.Request) {
	t.Helper()
	const gets, tolerated = 3 * maxReadsPerJob, 10
	served, servedFirst := 0, 0
	l.holdJobs = true
	for range gets {
		l.table.Submit(new(get), func(*kv.Response) {
			served++
			l.w.wall += readTurn.Milliseconds() + 1
		})
	}
	l.w.runUntilIdle()
	var got *kv.Response
	l.table.Submit(&bystander, func(r *kv.Response) { got, servedFirst = r, served })
	for l.w.runUntilIdle(); len(l.jobs) > 0; l.w.runUntilIdle() {
		job := l.jobs[0]
		l.jobs = l.jobs[1:]
		job()
	}
	wantCode(t, got, kv.CodeOK)
	if served != gets || servedFirst > tolerated {
		t.Errorf("%d of %d gets were served, %d of them first", served, gets, servedFirst)
	}
}
