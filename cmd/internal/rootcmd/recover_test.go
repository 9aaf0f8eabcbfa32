package rootcmd

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// fakeReplica returns a replica for the fake cluster.
func fakeReplica(node, id uint64) *adminpb.RangeCopy {
	return &adminpb.RangeCopy{NodeId: node, Range: fakeRange(id, "a", "z")}
}

// After a range is recovered, a superseded replica may remain. The cleanup command that ranges
// diverged prints must work even if the range has since moved to other nodes.
func TestDivergedPrintsCleanupCommand(t *testing.T) {
	t.Parallel()
	left, chosen := fakeReplica(2, 7), fakeReplica(3, 7)
	left.Contest, left.Superseded = &metapb.Contest{RangeId: 7}, true
	chosen.Serves = true
	for want, replicas := range map[string][]*adminpb.RangeCopy{
		"flotilla ranges recover r7 --keep n3":                {{NodeId: 1}, left, chosen},
		"flotilla ranges recover r7 --keep NODE --gone NODES": {left, {NodeId: 3, Error: "away"}},
	} {
		f, s := newFake(t)
		f.replicas.list = func(*adminpb.CopiesRequest) []*adminpb.RangeCopy { return replicas }
		if out := s.want(cli.ExitOK, "", "ranges", "diverged", "r7"); !strings.Contains(out, want) {
			t.Errorf("%q is missing from:\n%s", want, out)
		}
	}
}

// A key that the kept replica lacks was either written after the divergence, or deleted and garbage
// collected. An import must not resurrect the latter.
func TestRecoverSavesPossiblyDeletedKeysSeparately(t *testing.T) {
	t.Parallel()
	f, s := newFake(t)
	f.replicas.list = func(r *adminpb.CopiesRequest) []*adminpb.RangeCopy {
		if len(r.GetEnd()) > 0 {
			return []*adminpb.RangeCopy{sessionReplica(2, 1, "\x10", "\x20")}
		}
		n1, n2 := fakeReplica(1, 7), fakeReplica(2, 7)
		n1.Contest, n2.Contest = &metapb.Contest{RangeId: 7}, &metapb.Contest{RangeId: 7}
		return []*adminpb.RangeCopy{n1, n2}
	}
	f.replicas.read = func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
		if r.GetNodeId() == 1 || len(r.GetAfter()) > 0 {
			return &adminpb.ReadCopyReply{Threshold: 100}
		}
		return &adminpb.ReadCopyReply{Rows: []*adminpb.CopyRow{
			{Key: kv.UserKey(nil, []byte("long-ago")), Version: 99, Value: []byte("v")},
			{Key: kv.UserKey(nil, []byte("new")), Version: 101, Value: []byte("v")},
		}}
	}
	f.replicas.settle = func(r *adminpb.SettleRequest) (*adminpb.SettleReply, error) {
		return &adminpb.SettleReply{Ranges: []uint64{r.GetRangeId()}}, nil
	}
	saveDir := t.TempDir()
	s.want(cli.ExitOK, "", "ranges", "recover", "r7", "--keep", "n1", "--save", saveDir)
	for file, key := range map[string]string{"r7-n2.jsonl": "new", "r7-n2.unsure.jsonl": "long-ago"} {
		got, err := os.ReadFile(filepath.Join(saveDir, file))
		if err != nil || strings.Count(string(got), "\n") != 1 || !strings.Contains(string(got), key) {
			t.Errorf("%s has %q, want only %q: %v", file, got, key, err)
		}
	}
}

// Recovering many ranges may take longer than --timeout, because each range counts as progress.
func TestRecoverAllOutlastsTimeout(t *testing.T) {
	t.Parallel()
	const many, each, timeout = 12, 250 * time.Millisecond, 2 * time.Second
	f, s := newFake(t)
	f.replicas.list = func(r *adminpb.CopiesRequest) (list []*adminpb.RangeCopy) {
		switch {
		case r.GetRangeId() != 0:
			return []*adminpb.RangeCopy{fakeReplica(1, r.GetRangeId())}
		case r.GetLeaderless():
			for id := range uint64(many) {
				list = append(list, fakeReplica(1, id+2))
			}
		}
		return list
	}
	f.replicas.settle = func(r *adminpb.SettleRequest) (*adminpb.SettleReply, error) {
		<-time.After(each)
		return &adminpb.SettleReply{Ranges: []uint64{r.GetRangeId()}}, nil
	}
	f.nodes = []*adminpb.NodeProgress{progress(2, 0), progress(3, 0)}
	s.want(cli.ExitOK, "", "--timeout", timeout.String(), "ranges", "recover", "--all", "--keep", "n1",
		"--gone", "n2,n3")
}

// diverged sets up two replicas of a range in the fake cluster: an empty one on n1, and one on n2
// whose contents come from read. Its result lets the test check whether a replica was removed.
func diverged(
	f *fakeAdmin, id uint64, intents int64, read func(*adminpb.ReadCopyRequest) *adminpb.ReadCopyReply,
) (removed func() bool) {
	f.replicas.list = func(r *adminpb.CopiesRequest) []*adminpb.RangeCopy {
		if len(r.GetEnd()) > 0 {
			return []*adminpb.RangeCopy{sessionReplica(2, 1, "\x10", "\x20")}
		}
		n1, n2 := fakeReplica(1, r.GetRangeId()), fakeReplica(2, r.GetRangeId())
		n1.Contest, n2.Contest = &metapb.Contest{RangeId: id}, &metapb.Contest{RangeId: id}
		n2.Range.Stats.Intents = intents
		return []*adminpb.RangeCopy{n1, n2}
	}
	f.replicas.read = func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
		if r.GetNodeId() == 1 {
			return &adminpb.ReadCopyReply{}
		}
		return read(r)
	}
	settled := make(chan struct{}, 1)
	f.replicas.settle = func(*adminpb.SettleRequest) (*adminpb.SettleReply, error) {
		settled <- struct{}{}
		return &adminpb.SettleReply{}, nil
	}
	return func() bool { return len(settled) > 0 }
}

func TestRecoverSavesAllReplicatedData(t *testing.T) {
	t.Parallel()
	f, _ := newFake(t)
	head, lock := kv.KeyspaceHead("orders"), kv.UserKey(nil, []byte("lock"))
	users, err := proto.Marshal(&metapb.AccessList{Entries: []*metapb.AccessEntry{{Name: "ann"}}})
	if err != nil {
		t.Fatal(err)
	}
	rows := []*adminpb.CopyRow{
		{Key: []byte("\x10a/list"), Version: 9, Value: users},
		{Key: []byte("\x11unknown"), Version: 9, Value: []byte("of a later release")},
		{Key: kv.AttachedKey(5, lock), Version: 9},
		{Key: head, Version: 9, Value: []byte{1, 42, 0, 0, 0, 0, 0, 0}},
		{Key: keyspace.KeyRow(head, []byte("pod")), Version: 9, Value: []byte("\x02\x2a\x01\x07spec")},
		{Key: keyspace.LeaseRow(head, 7), Version: 9, Value: []byte{60}},
		{Key: lock, Version: 9, Value: []byte("holder")},
		{Key: kv.UserKey(nil, []byte("plain")), Version: 9, Value: []byte("v")},
	}
	diverged(f, 7, 2, func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
		switch {
		case !r.GetIntents():
			return &adminpb.ReadCopyReply{Rows: rows}
		case len(r.GetAfter()) == 0:
			return &adminpb.ReadCopyReply{More: true, Intents: []*adminpb.CopyIntent{
				{Key: kv.UserKey(nil, []byte("anchor")), CommitRecord: true},
			}}
		}
		return &adminpb.ReadCopyReply{Intents: []*adminpb.CopyIntent{
			{Key: kv.UserKey(nil, []byte("locked")), Value: []byte("acknowledged")},
		}}
	})
	saveDir := t.TempDir()
	var out bytes.Buffer
	args := []string{"--endpoints", f.addr, "ranges", "recover", "r7", "--keep", "n1", "--save", saveDir}
	if code := Run(t.Context(), args, nil, &out, &out); code != cli.ExitOK {
		t.Fatalf("exit code %d: %s", code, &out)
	}
	for _, want := range []string{"1 etcd key newer", `"orders" at revision 42`, "newer users"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("%q is missing from:\n%s", want, &out)
		}
	}
	for file, lines := range map[string][]string{
		"r7-n2.jsonl":     {`"key":"plain"`},
		"r7-n2.ephemeral": {`"key":"lock","value":"holder"`},
		"r7-n2.etcd":      {`"keyspace":"orders","key":"pod","value":"spec"`},
		"r7-n2.records": {
			`"name":"ann"`, "of a later release", `"session_key"`, `"etcd_metadata"`, `"etcd_metadata"`,
			`"transaction_commit","key":"anchor"`, `"key":"locked","value":"acknowledged"`,
		},
	} {
		data, err := os.ReadFile(filepath.Join(saveDir, file))
		got := strings.Split(strings.TrimSpace(string(data)), "\n")
		if err != nil || len(got) != len(lines) {
			t.Fatalf("%s has %q, want %d lines: %v", file, data, len(lines), err)
		}
		for i, want := range lines {
			if !strings.Contains(got[i], want) || !json.Valid([]byte(got[i])) {
				t.Errorf("line %d of %s is %s, want JSON with %s", i+1, file, got[i], want)
			}
		}
	}
}

// sessionReplica returns a replica with internal keys as its bounds.
func sessionReplica(node, id uint64, start, end string) *adminpb.RangeCopy {
	x := fakeReplica(node, id)
	x.Range.Descriptor_.Start, x.Range.Descriptor_.End = []byte(start), []byte(end)
	return x
}

func TestRecoverSavesNoSessionKeyAsPermanent(t *testing.T) {
	t.Parallel()
	lock := kv.UserKey(nil, []byte("lock"))
	row := kv.AttachedKey(1<<63, lock)
	const sure, maybe = "ephemeral", "maybe-ephemeral"
	for name, c := range map[string]struct {
		node        uint64 // that has r9, with the session
		rows        []*adminpb.CopyRow
		intents     []*adminpb.CopyIntent
		saved, want string
	}{
		"outside r1":  {node: 2, rows: []*adminpb.CopyRow{{Key: row, Version: 9}}, want: sure},
		"overwritten": {node: 2, rows: []*adminpb.CopyRow{{Key: row, Version: 8}}, want: "jsonl"},
		"ended":       {node: 2, rows: []*adminpb.CopyRow{{Key: row, Version: 10, Deleted: true}}, want: maybe},
		"unresolved":  {node: 2, intents: []*adminpb.CopyIntent{{Key: row, Timestamp: 8}}, want: maybe},
		"stale":       {node: 1, want: maybe},
		"removed": {
			node: 2, want: sure,
			saved: fmt.Sprintf(`{"row_hex":"%x","version_string":"9"} {"expires":"2027-01-10T09:14:02Z"}`, row),
		},
	} {
		f, s := newFake(t)
		diverged(f, 7, 0, func(r *adminpb.ReadCopyRequest) *adminpb.ReadCopyReply {
			return map[uint64]*adminpb.ReadCopyReply{
				1: {}, 7: {Rows: []*adminpb.CopyRow{{Key: lock, Version: 9}}},
				9: {Rows: c.rows, Intents: c.intents},
			}[r.GetRangeId()]
		})
		byID := f.replicas.list
		f.replicas.list = func(r *adminpb.CopiesRequest) []*adminpb.RangeCopy {
			if len(r.GetEnd()) == 0 {
				return byID(r)
			}
			return []*adminpb.RangeCopy{
				sessionReplica(c.node, 9, "\x18m", "\x20"), sessionReplica(2, 1, "\x10", "\x18m"), {NodeId: 3},
			}
		}
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, "r9-n2.records"), []byte(c.saved), 0o600); err != nil {
			t.Fatal(err)
		}
		s.want(cli.ExitOK, "", "ranges", "recover", "r7", "--keep", "n1", "--save", dir)
		got, _ := filepath.Glob(filepath.Join(dir, "r7-*"))
		if len(got) != 1 || filepath.Ext(got[0]) != "."+c.want {
			t.Errorf("%s: the key is in %v, want .%s", name, got, c.want)
		}
	}
}

func TestRangeJSONHasBounds(t *testing.T) {
	t.Parallel()
	for want, d := range map[string]*metapb.RangeDescriptor{
		`{"system":true}`:       {RangeId: 1, Start: []byte{kv.SystemPrefix}, End: kv.KeyspaceHead("orders")},
		`{"keyspace":"orders"}`: {RangeId: 3, Start: kv.KeyspaceHead("orders"), End: []byte{kv.UserPrefix}},
		`{"start_hex":"","end_hex":""}`: {
			RangeId: 2, Start: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix},
		},
	} {
		info := &adminpb.RangeInfo{Descriptor_: d}
		f, s := newFake(t)
		f.ranges = map[uint64]*adminpb.RangeInfo{d.RangeId: info}
		f.replicas.list = func(*adminpb.CopiesRequest) []*adminpb.RangeCopy {
			return []*adminpb.RangeCopy{{Range: info}}
		}
		for _, args := range [][]string{{"show", fmt.Sprint(d.RangeId)}, {"diverged"}} {
			var b cli.Bounds
			all := s.want(cli.ExitOK, "", append([]string{"ranges", "-o", "json"}, args...)...)
			err := json.Unmarshal([]byte(strings.Trim(all, "[]\n")), &b)
			if got, _ := json.Marshal(b); err != nil || string(got) != want {
				t.Errorf("%s has the bounds %s, want %s: %v", all, got, want, err)
			}
		}
	}
}
