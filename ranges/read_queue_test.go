package ranges

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Who scans much must not delay those who read one key, nor other ranges.
func TestAReadOfOneKeyDoesNotWaitBehindManyScans(t *testing.T) {
	t.Parallel()
	jobs := 0
	r := &Replica{table: &Table{cfg: Config{Execute: func(func()) { jobs++ }, Physical: &world{}}}}
	q := &r.reads
	scan, get := &kv.Request{Verb: kv.VerbScan}, &kv.Request{Verb: kv.VerbGet}
	const scans = 3 * maxScansPerJob
	for range scans {
		q.push(&read{req: scan}, r)
	}
	q.push(&read{req: get}, r)
	list, more := q.take()
	if jobs != 1 || !more || len(list) != 1+maxScansPerJob || list[0].req != get {
		t.Fatalf("%d jobs; the first has %d reads, and more are left: %v", jobs, len(list), more)
	}
	taken := len(list)
	for more {
		list, more = q.take()
		taken += len(list)
	}
	if taken != scans+1 {
		t.Errorf("%d of %d reads were taken", taken, scans+1)
	}
}

// Callers that give up leave their scans behind. Those must not keep a range busy when the load
// has gone, and yet a range whose readers are slow serves some.
func TestScansThatHaveWaitedTooLongAreRefused(t *testing.T) {
	t.Parallel()
	everything := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	for name, c := range map[string]struct {
		request func(*space) *kv.Request
		served  int
	}{
		"questions": {func(s *space) *kv.Request { return s.question(everything) }, maxScansPerJob},
		"programs": {func(s *space) *kv.Request {
			return s.request(&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b")})
		}, 1},
	} {
		s := newSpace(t, nil)
		l := s.leader(s.id)
		var calls []*call
		for range 5 * maxScansPerJob {
			calls = append(calls, l.start(c.request(s)))
		}
		l.holdJobs = true
		s.settle()
		l.holdJobs = false
		s.wall += maxScanWait.Milliseconds() + 1
		s.settle()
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
