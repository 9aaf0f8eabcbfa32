package rootcmd

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// leaderless is a fake cluster without a quorum, whose ranges r1 to rN are in key order. r1 is the
// system range. n2 has a newer key than n1 in each of the others, which a session owns in odd ones.
type leaderless struct {
	f *fakeAdmin
	// edit may change the result of each listing of one range, and settle decides each recovery.
	edit   func(id uint64, found []*adminpb.RangeCopy) []*adminpb.RangeCopy
	settle func(id uint64) error

	mu     sync.Mutex
	events []string // "+ID" when a recovery begins, and "-ID" when it ends
}

func newLeaderless(t *testing.T, ranges uint64) *leaderless {
	l := &leaderless{
		edit:   func(_ uint64, found []*adminpb.RangeCopy) []*adminpb.RangeCopy { return found },
		settle: func(uint64) error { return nil },
	}
	l.f, _ = newFake(t)
	key := func(id uint64) []byte { return kv.UserKey(nil, fmt.Appendf(nil, "%03d", id)) }
	replica := func(node, id uint64) *adminpb.RangeCopy {
		x := sessionReplica(node, id, string(key(id)), string(key(id+1)))
		if id == 1 {
			x = sessionReplica(node, id, "\x10", "\x20")
		}
		x.Contest = &metapb.Contest{RangeId: id}
		return x
	}
	l.f.replicas.list = func(r *adminpb.CopiesRequest) (list []*adminpb.RangeCopy) {
		switch id := r.GetRangeId(); {
		case id != 0:
			return l.edit(id, []*adminpb.RangeCopy{replica(1, id), replica(2, id)})
		case len(r.GetEnd()) > 0:
			return []*adminpb.RangeCopy{replica(2, 1)}
		case r.GetLeaderless():
			for id := ranges; id > 0; id-- {
				list = append(list, replica(1, id))
			}
		}
		return list
	}
	l.f.replicas.read = func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
		page := &adminpb.ReadCopyReply{}
		switch id := r.GetRangeId(); {
		case r.GetNodeId() == 1 || r.GetIntents():
		case id == 1:
			for odd := uint64(3); odd <= ranges; odd += 2 {
				page.Rows = append(page.Rows, &adminpb.CopyRow{Key: kv.AttachedKey(5, key(odd)), Version: 9})
			}
		default:
			page.Rows = []*adminpb.CopyRow{{Key: key(id), Version: 9}}
		}
		return page
	}
	l.f.replicas.settle = func(r *adminpb.SettleRequest) (*adminpb.SettleReply, error) {
		l.record("+", r.GetRangeId())
		defer l.record("-", r.GetRangeId())
		return &adminpb.SettleReply{Ranges: []uint64{r.GetRangeId()}}, l.settle(r.GetRangeId())
	}
	return l
}

func (l *leaderless) record(sign string, id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, fmt.Sprint(sign, id))
}

// recoverAll runs the command, and returns the ranges that it reports as recovered.
func (l *leaderless) recoverAll(t *testing.T, saveDir string, wantCode int) (recovered []string) {
	t.Helper()
	var out bytes.Buffer
	args := []string{"--endpoints", l.f.addr, "ranges", "recover", "--all", "--keep", "n1", "--save", saveDir}
	if code := Run(t.Context(), args, nil, &out, &out); code != wantCode {
		t.Fatalf("exit code %d, want %d: %s", code, wantCode, &out)
	}
	for line := range strings.Lines(out.String()) {
		if id, _, ok := strings.Cut(line, " recovered from"); ok {
			recovered = append(recovered, id)
		}
	}
	return recovered
}

func rangeNames(first, last int) (names []string) {
	for id := first; id <= last; id++ {
		names = append(names, fmt.Sprint("r", id))
	}
	return names
}

func TestRecoverAllRunsOnlyIndependentRangesTogether(t *testing.T) {
	t.Parallel()
	const ranges, merging, overlapping = 40, 5, 20
	l := newLeaderless(t, ranges)
	l.edit = func(id uint64, found []*adminpb.RangeCopy) []*adminpb.RangeCopy {
		switch id {
		case merging:
			found[1].Range.Descriptor_.Merge = &metapb.MergeMark{RangeId: id + 1}
		case overlapping:
			found = append(found, fakeReplica(3, 99))
		}
		return found
	}
	later := make(chan struct{})
	l.settle = func(id uint64) error {
		switch id {
		case 2:
			select {
			case <-later:
			case <-t.Context().Done():
			}
		case 4:
			close(later)
		}
		return nil
	}
	dir := t.TempDir()
	if got := l.recoverAll(t, dir, cli.ExitOK); !slices.Equal(got, rangeNames(1, ranges)) {
		t.Errorf("the output has %v, want all ranges in order", got)
	}
	for _, id := range []int{1, merging, overlapping} {
		at := 2 * (id - 1) // each earlier range has begun and ended
		if !slices.Equal(l.events[at:at+2], []string{fmt.Sprint("+", id), fmt.Sprint(-id)}) {
			t.Errorf("r%d did not run alone and in its turn: %v", id, l.events)
		}
	}
	for id := 2; id <= ranges; id++ {
		name := fmt.Sprintf("r%d-n2.%s", id, []string{"jsonl", "ephemeral"}[id%2])
		data, err := os.ReadFile(filepath.Join(dir, name))
		if want := fmt.Sprintf(`"key":"%03d"`, id); err != nil || !bytes.Contains(data, []byte(want)) {
			t.Errorf("%s has %q, want %s: %v", name, data, want, err)
		}
	}
}

func TestRecoverAllPostponesARangeThatHasBecomeDependent(t *testing.T) {
	t.Parallel()
	l := newLeaderless(t, 6)
	var listings atomic.Int64
	l.edit = func(id uint64, found []*adminpb.RangeCopy) []*adminpb.RangeCopy {
		if id == 3 && listings.Add(1) > 1 { // a node has returned
			found = append(found, fakeReplica(3, 99))
		}
		return found
	}
	l.recoverAll(t, t.TempDir(), cli.ExitOK)
	if len(l.events) != 12 || !slices.Equal(l.events[10:], []string{"+3", "-3"}) {
		t.Errorf("r3 did not run once, after the others: %v", l.events)
	}
}

func TestRecoverAllReportsItsWindowAfterAnError(t *testing.T) {
	t.Parallel()
	l := newLeaderless(t, 40)
	l.settle = func(id uint64) error {
		if id == 3 {
			return status.Error(codes.FailedPrecondition, "refused")
		}
		return nil
	}
	want := append(rangeNames(1, 2), rangeNames(4, 16)...)
	if got := l.recoverAll(t, t.TempDir(), cli.ExitError); !slices.Equal(got, want) || len(l.events) != 2*16 {
		t.Errorf("the output has %v, want %v; the recoveries were %v", got, want, l.events)
	}
}

// A warning is in no file, so it would be lost if the command were killed after the removal.
func TestRecoverAllWarnsBeforeItRemovesAReplica(t *testing.T) {
	t.Parallel()
	l := newLeaderless(t, 4)
	l.f.replicas.read = func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
		if r.GetNodeId() == 1 || r.GetRangeId() == 1 || r.GetIntents() {
			return &adminpb.ReadCopyReply{}
		}
		head := kv.KeyspaceHead(fmt.Sprint("k", r.GetRangeId()))
		return &adminpb.ReadCopyReply{Rows: []*adminpb.CopyRow{{Key: head, Version: 9}}}
	}
	stderr, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	if err != nil {
		t.Fatal(err)
	}
	defer stderr.Close()
	l.settle = func(id uint64) error {
		printed, err := os.ReadFile(stderr.Name())
		if id > 1 && !bytes.Contains(printed, fmt.Appendf(nil, `etcd keyspace "k%d"`, id)) {
			t.Errorf("r%d is recovered before its warning; the output is %q", id, printed)
		}
		return err
	}
	args := []string{"--endpoints", l.f.addr, "ranges", "recover", "--all", "--keep", "n1", "--save", t.TempDir()}
	if code := Run(t.Context(), args, nil, stderr, stderr); code != cli.ExitOK {
		t.Fatalf("exit code %d", code)
	}
}

func TestRecoverAllNamesEachRangeThatFailed(t *testing.T) {
	t.Parallel()
	l := newLeaderless(t, 6)
	l.settle = func(id uint64) error {
		if id == 3 || id == 5 {
			return status.Error(codes.FailedPrecondition, "refused")
		}
		return nil
	}
	var out bytes.Buffer
	args := []string{"--endpoints", l.f.addr, "ranges", "recover", "--all", "--keep", "n1", "--save", t.TempDir()}
	code := Run(t.Context(), args, nil, &out, &out)
	for _, want := range []string{"r3: ", "r5: "} {
		if code != cli.ExitError || !strings.Contains(out.String(), want) {
			t.Errorf("exit code %d, and the output lacks %q: %s", code, want, &out)
		}
	}
}

// A replica shows its unapplied entries only once it is halted, and one of them may resolve a lock.
func TestRecoverForgetsOnlyTheLocksThatTheirReplicaHasResolved(t *testing.T) {
	t.Parallel()
	row := kv.AttachedKey(5, kv.UserKey(nil, []byte("002")))
	for name, c := range map[string]struct {
		resolvedAt uint64 // the key has version 9
		otherLock  bool   // n3 has the lock too, and keeps it
		want       string
	}{
		"overwritten since":  {resolvedAt: 8, want: "r2-n2.jsonl"},
		"still attached":     {resolvedAt: 9, want: "r2-n2.ephemeral"},
		"aborted":            {want: "r2-n2.jsonl"},
		"in another history": {resolvedAt: 8, otherLock: true, want: "r2-n2.maybe-ephemeral"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := newLeaderless(t, 2)
			var halted atomic.Bool
			l.settle = func(uint64) error {
				if !halted.Swap(true) {
					return status.Error(codes.Aborted, "another replica has diverged")
				}
				return nil
			}
			list, read := l.f.replicas.list, l.f.replicas.read
			l.f.replicas.list = func(r *adminpb.CopiesRequest) []*adminpb.RangeCopy {
				if len(r.GetEnd()) > 0 && c.otherLock {
					return append(list(r), sessionReplica(3, 1, "\x10", "\x20"))
				}
				return list(r)
			}
			l.f.replicas.read = func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
				page, locked := &adminpb.ReadCopyReply{}, r.GetNodeId() == 3 || !halted.Load()
				switch {
				case r.GetRangeId() != 1 || r.GetNodeId() == 1:
					return read(r)
				case locked && r.GetIntents():
					page.Intents = []*adminpb.CopyIntent{{Key: row, Timestamp: 7}}
				case !locked && !r.GetIntents() && c.resolvedAt != 0:
					page.Rows = []*adminpb.CopyRow{{Key: row, Version: c.resolvedAt}}
				}
				return page
			}
			dir := t.TempDir()
			l.recoverAll(t, dir, cli.ExitOK)
			got, _ := filepath.Glob(filepath.Join(dir, "r2-*"))
			if len(got) != 1 || filepath.Base(got[0]) != c.want {
				t.Errorf("the key is in %v, want %s", got, c.want)
			}
		})
	}
}
