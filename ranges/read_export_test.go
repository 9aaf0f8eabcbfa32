package ranges

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func exportRequest(start, end string) *kv.Request {
	return &kv.Request{Verb: kv.VerbExport, Key: key(start), End: key(end)}
}

func versionsRequest(start, end string, after hlc.Timestamp) *kv.Request {
	req := exportRequest(start, end)
	req.Flags, req.ExpectedVersion = kv.FlagVersions, after
	return req
}

// exported describes the rows of a page as "key=value", or "key-" for a deletion.
func exported(t testing.TB, resp *kv.Response) (list []string) {
	t.Helper()
	wantCode(t, resp, kv.CodeOK)
	for rest := resp.Value; len(rest) > 0; {
		row, after, err := rows.Cut(rest)
		must(t, err)
		if rest = after; row.Deleted {
			list = append(list, fmt.Sprintf("%s-", row.Key[1:]))
		} else {
			list = append(list, fmt.Sprintf("%s=%s", row.Key[1:], row.Value))
		}
	}
	return list
}

// wantExport reads the pages of an export up to the end of the range, and returns the last.
func (n *node) wantExport(req *kv.Request, want string) (resp *kv.Response) {
	n.w.t.Helper()
	var got []string
	for more := true; more; more = resp.More {
		resp = n.do(req)
		got = append(got, exported(n.w.t, resp)...)
		next := *req
		next.Key, next.Expected = resp.ResumeKey, kv.ExportCursor(resp.Instant)
		next.Timestamp, req = resp.Timestamp, &next
	}
	if text := strings.Join(got, " "); text != want {
		n.w.t.Errorf("exported %q, want %q", text, want)
	}
	return resp
}

func TestExportResumesWithinKeysAndStopsAtTheRangeEnd(t *testing.T) {
	t.Parallel()
	w := oneNode(t, func(c *Config) { c.Pieces = kv.MaxScanBytes }) // one row per page
	n := w.nodes[1]
	first := n.put("a", "1")
	n.put("b", "1")
	middle := n.put("a", "2")
	n.put("a", "3")
	wantCode(t, n.do(&kv.Request{Verb: kv.VerbDelete, Key: key("b"), Identity: n.identity()}), kv.CodeOK)
	last := n.put("x", "1")
	w.split(2, "m")

	resp := n.wantExport(exportRequest("", "z"), "a=3")
	if resp.Timestamp < last || !bytes.Equal(resp.ResumeKey, key("m")) {
		t.Errorf("the export ended at %q with timestamp %d", resp.ResumeKey, resp.Timestamp)
	}
	n.wantExport(versionsRequest("", "z", first), "a=3 a=2 b- b=1")
	past := exportRequest("", "z")
	past.Timestamp = middle
	n.wantExport(past, "a=2 b=1")
}

func TestExportRefusesWhatMayHaveBeenCollected(t *testing.T) {
	t.Parallel()
	n := oneNode(t, nil).nodes[1]
	threshold := n.put("a", "1")
	n.put("a", "2")
	wantCode(t, n.do(raiseRequest("", "z", threshold)), kv.CodeOK)
	n.wantExport(versionsRequest("", "z", threshold), "a=2")
	wantCode(t, n.do(versionsRequest("", "z", threshold-1)), kv.CodeBelowThreshold)
	state := exportRequest("", "z")
	state.Timestamp = threshold
	wantCode(t, n.do(state), kv.CodeBelowThreshold)
}

func TestExportWaitsForLocks(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	p.lease = leased
	at := p.lock()
	l := p.leader(p.right)
	export := l.start(versionsRequest("m", "z", 0))
	if p.runUntilIdle(); export.count != 0 {
		t.Fatalf("an export passed a lock: %+v", export.resp)
	}
	p.decide(kv.FlagCommit, at)
	wantCode(t, l.do(p.resolveRequest("x", kv.FlagCommit, at)), kv.CodeOK)
	if got := exported(t, export.resp); len(got) != 1 || got[0] != "x=two" {
		t.Errorf("exported %q", got)
	}
}

// A procedure latches only the head of its keyspace.
func TestExportOfKeyspaceRowsWaitsForProcedures(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.lease = leased
	l := s.leader(s.id)
	write := l.start(s.request(put("k", "in-flight")))
	l.step() // propose it, but deliver no message
	export := l.start(&kv.Request{
		Verb: kv.VerbExport, Key: append(bytes.Clone(s.head), 0), End: kv.KeyspaceEnd(s.head),
	})
	l.step()
	if write.count != 0 {
		t.Fatal("the procedure is not in flight")
	}
	s.runUntilIdle()
	wantCode(t, export.resp, kv.CodeOK)
	if write.resp.Timestamp > export.resp.Timestamp || !bytes.Contains(export.resp.Value, []byte("in-flight")) {
		t.Errorf("an export at %d lacks the write at %d", export.resp.Timestamp, write.resp.Timestamp)
	}
}

func TestExportUnderTheLeaseSendsNothingAndIsNoLoad(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = leased
	l := w.leader(2)
	l.put("k", "v")
	w.silent()
	meter := &l.table.replica(2).load
	before := meter.reads.word.Load()
	l.wantExport(exportRequest("", "z"), "k=v")
	if meter.reads.word.Load() != before {
		t.Error("the export was counted")
	}
}

func TestInvalidExports(t *testing.T) {
	t.Parallel()
	n := oneNode(t, nil).nodes[1]
	for name, change := range map[string]func(*kv.Request){
		"node-local keys": func(r *kv.Request) { r.Key = []byte{kv.SystemPrefix - 1} },
		"past the end":    func(r *kv.Request) { r.End = []byte{kv.EndPrefix, 0} },
		"reverse":         func(r *kv.Request) { r.Flags = kv.FlagReverse },
		"follower read":   func(r *kv.Request) { r.Flags = kv.FlagAnyCopy },
		"cursor":          func(r *kv.Request) { r.Expected = []byte{1} },
		"state after":     func(r *kv.Request) { r.ExpectedVersion = 1 },
	} {
		req := exportRequest("a", "z")
		change(req)
		if resp := n.do(req); resp.Code != kv.CodeInvalid {
			t.Errorf("%s: %+v", name, resp)
		}
	}
	n.wantExport(exportRequest(strings.Repeat("k", kv.MaxKeyBytes)+"\x00", "z"), "")
}
