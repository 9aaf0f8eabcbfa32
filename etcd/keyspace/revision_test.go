package keyspace

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

func inYear(year int) hlc.Timestamp {
	return hlc.New(time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli(), 0)
}

func TestAShortHeadContinuesAboveAllThatItsHistoryCanHaveReached(t *testing.T) {
	t.Parallel()
	for _, year := range []int{2025, 2026, 2027, 2051, 2060} {
		now, saved := inYear(year), Head{Revision: 7, Short: true}
		later := hlc.New(now.Wall()+1, 0)
		forked, err := Interpreter{}.Fork(saved.encode(), now, false)
		recovered, _ := DecodeHead(forked)
		promoted, _ := DecodeHead(saved.Promoted(now))
		if err != nil || !recovered.Short || !promoted.Short {
			t.Fatalf("%d: %+v and %+v, %v", year, recovered, promoted, err)
		}
		got := saved.UnusedRevision(later)
		for _, lost := range []int64{
			recovered.Revision, promoted.Revision, saved.RevisionAfter(9, now), saved.UnusedRevision(now),
			(now.Wall() + 1) * 10, // a restore in place by an earlier release
		} {
			if got <= lost {
				t.Errorf("%d: revision %d follows %d", year, got, lost)
			}
		}
		if short := got <= MaxShortRevision; short != (year < 2052) {
			t.Errorf("%d: revision %d", year, got)
		}
	}
}

func TestOtherHeadsContinueInMicroseconds(t *testing.T) {
	t.Parallel()
	now := inYear(2027)
	earlier, err := DecodeHead([]byte{1, 7, 0, 0, 4, 0, 0, 0}) // as earlier releases write it
	if err != nil || earlier != (Head{Revision: 7, AuthEnabled: true}) {
		t.Fatalf("%+v, %v", earlier, err)
	}
	for _, h := range []Head{earlier, {}, {Revision: MaxShortRevision, Short: true}} {
		if got := h.UnusedRevision(now); got <= now.Wall()*1000 {
			t.Errorf("%+v continues at %d", h, got)
		}
	}
	short, long := (&Head{Short: true}).UnusedRevision(now), earlier.UnusedRevision(now)
	if !FromLostHistory(long, short) || FromLostHistory(long, 7) || FromLostHistory(long+9, long) ||
		FromLostHistory(short+9, short) {
		t.Error("only a long revision after a short jump is from lost history")
	}
}

func TestAHeadIsShortOnlyOnceNoEarlierReleaseCanRun(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		v        version.Cluster
		revision int64
		want     bool
	}{
		{version.ShortRevisions - 1, 5, false}, {version.ShortRevisions, 5, true},
		{version.ShortRevisions, MaxShortRevision, false},
	} {
		head := kv.KeyspaceHead("k")
		interp := Interpreter{Version: func() version.Cluster { return c.v }}
		put, err := interp.Parse(head, Encode(&pb.PutRequest{Key: []byte("k")}))
		if err != nil {
			t.Fatal(err)
		}
		old := procedure.Change{Key: head, Value: HeadContent(c.revision).Value, Version: 1}
		got, err := DecodeHead(put.Run(memRows{[]procedure.Change{old}, 2}).Rows[0].Value)
		if err != nil || got.Short != c.want {
			t.Errorf("%+v: %+v, %v", c, got, err)
		}
	}
}
