package server

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// oneKeyspace is a fake keyspace that counts its requests.
type oneKeyspace struct {
	now       metapb.KeyspaceSettings
	asked     int
	compacted []int64
}

func (o *oneKeyspace) do(_ context.Context, r *kv.Request) (*kv.Response, error) {
	o.asked++
	if r.Verb == kv.VerbRun {
		c := &pb.CompactionRequest{}
		if err := proto.Unmarshal(r.Value[1:], c); err != nil {
			return nil, err
		}
		o.now.Compacted = c.Revision
		o.compacted = append(o.compacted, c.Revision)
	}
	b, err := proto.Marshal(&o.now)
	return &kv.Response{Value: append([]byte{0}, b...)}, err
}

// History is kept for between one and two retention periods, and an idle keyspace gets no requests.
func TestHistoryIsKeptForTheRetentionPeriod(t *testing.T) {
	o := &oneKeyspace{}
	const keep = 10 * time.Minute
	o.now.KeepSeconds = new(int64(keep / time.Second))
	h := &compactor{do: o.do}
	written := map[int64]time.Duration{}
	k := ranges.Keyspace{Range: 5, Head: kv.KeyspaceHead("a")}
	for now := time.Duration(0); now < 3*time.Hour; now += time.Minute {
		if now < time.Hour {
			k.Applied++
			o.now.Revision++
			written[o.now.Revision] = now
		}
		before := len(o.compacted)
		h.compactAll(t.Context(), []ranges.Keyspace{k}, now)
		if len(o.compacted) > before {
			k.Applied++ // a compaction is a write, too
		}
		for r := int64(2); r <= o.now.Revision; r++ {
			// A revision becomes history when the next one is written.
			age := now - written[r]
			if r <= o.now.Compacted && r < o.now.Revision && age < keep {
				t.Fatalf("revision %d was dropped after %v", r, age)
			}
			if r > o.now.Compacted && r < o.now.Revision && age > 2*keep+2*time.Minute {
				t.Fatalf("revision %d is still retained after %v", r, age)
			}
		}
	}
	if o.now.Compacted != o.now.Revision {
		t.Errorf("compacted %d of %d", o.now.Compacted, o.now.Revision)
	}
	asked := o.asked
	h.compactAll(t.Context(), []ranges.Keyspace{k}, 4*time.Hour)
	if o.asked != asked {
		t.Error("an idle keyspace was queried")
	}
}

func TestARoundOfCompactionsFitsItsIntervalOnLongLinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var led []ranges.Keyspace
		fakes := map[string]*oneKeyspace{}
		for i := range 1000 {
			k := ranges.Keyspace{Range: ids.RangeID(i + 2), Head: kv.KeyspaceHead(fmt.Sprint(i)), Applied: 1}
			o := &oneKeyspace{}
			o.now.Revision, o.now.KeepRevisions = int64(100+i), new(int64(10))
			led, fakes[string(k.Head)] = append(led, k), o
		}
		c := &compactor{roundTrip: roundtrip.Supported}
		c.do = func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
			time.Sleep(c.roundTrip)
			return fakes[string(r.Key)].do(ctx, r)
		}
		began := time.Now()
		c.compactAll(t.Context(), led, 0)
		if took := time.Since(began); took > compactEvery {
			t.Errorf("the round took %v", took)
		}
		c.compactAll(t.Context(), led, compactEvery) // all are idle now
		for head, o := range fakes {
			if o.now.Compacted != o.now.Revision-10 || o.asked != 2 {
				t.Fatalf("%q: compacted %d of %d in %d requests", head, o.now.Compacted, o.now.Revision, o.asked)
			}
		}
	})
}

func TestHistoryIsKeptForANumberOfRevisions(t *testing.T) {
	for _, c := range []struct {
		keep               time.Duration
		revisions, wantMin int64 // wantMin: the revisions that remain while ten are written a minute
	}{{0, 25, 25}, {time.Minute, 25, 25}, {10 * time.Minute, 25, 100}} {
		o := &oneKeyspace{}
		o.now.KeepSeconds, o.now.KeepRevisions = new(int64(c.keep/time.Second)), &c.revisions
		h := &compactor{do: o.do}
		k := ranges.Keyspace{Range: 5, Head: kv.KeyspaceHead("a")}
		for now := time.Duration(0); now < 2*time.Hour; now += time.Minute {
			least := c.revisions
			if now < time.Hour {
				k.Applied++
				o.now.Revision += 10
				least = c.wantMin
			}
			before := len(o.compacted)
			h.compactAll(t.Context(), []ranges.Keyspace{k}, now)
			if kept := o.now.Revision - o.now.Compacted; len(o.compacted) > before {
				k.Applied++
				if kept < least {
					t.Fatalf("%+v: %d revisions remain after %v", c, kept, now)
				}
			}
		}
		if kept := o.now.Revision - o.now.Compacted; kept != c.revisions {
			t.Errorf("%+v: %d revisions remain in the end", c, kept)
		}
		asked := o.asked
		if h.compactAll(t.Context(), []ranges.Keyspace{k}, 3*time.Hour); o.asked != asked {
			t.Errorf("%+v: an idle keyspace was queried", c)
		}
	}
}
