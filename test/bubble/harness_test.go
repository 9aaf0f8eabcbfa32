package bubble

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

func TestNodesCanBeCutOffRolledBackAndWiped(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a := w.Site("a", 3)
		put := func(key string) error {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			_, err := a.Client().Put(ctx, []byte(key), nil)
			return err
		}
		w.Cut(a.Nodes[0], a)
		w.check(put("before"))
		w.check(a.Nodes[1].Stop())
		if put("before") == nil {
			t.Error("a write succeeded without a quorum")
		}
		w.Heal(a.Nodes[0], a)
		w.check(put("before"))
		rollBack := a.Snapshot()
		w.check(put("after"))
		rollBack()
		a.Nodes[2].Wipe()
		a.Nodes[2].Start()
		c := w.Clients.Open(a.IPs()...)
		for key, want := range map[string]bool{"before": true, "after": false} {
			if _, err := c.Get(t.Context(), []byte(key)); (err == nil) != want {
				t.Errorf("reading %q from the snapshots returned %v", key, err)
			}
		}
	})
}

func TestClientsFollowTheNameToAPromotedStandby(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b, ctx, key := w.Site("a", 1), w.Site("b", 1), t.Context(), []byte("k")
		a.StartAgent()
		a.AwaitBackup()
		standby := b.StartStandby(a, restore.Options{})
		w.Point(a)
		api, etcd := w.Clients.API(Name), w.Clients.Etcd(Name, "app")
		put := func(value string) {
			_, err := api.Commit(ctx, &apipb.CommitRequest{Writes: []*apipb.Write{
				{Key: key, Operation: &apipb.Write_Put{Put: []byte(value)}},
			}})
			w.check(err)
			_, err = etcd.Put(ctx, &pb.PutRequest{Key: key, Value: []byte(value)})
			w.check(err)
		}
		put("kept")
		b.AwaitCopy(a)
		w.Cut(a, w.Storage)
		put("lost")
		time.Sleep(5 * time.Second)
		a.Kill()
		a.Bucket().SetReadOnly(b, true)
		if _, err := b.Promote(a, restore.PromoteOptions{}); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("a promotion with a read-only bucket returned %v", err)
		}
		a.Bucket().SetReadOnly(b, false)
		_, err := b.Promote(a, restore.PromoteOptions{})
		w.check(err)
		w.check(standby.Wait())
		w.Point(b)
		native, err := w.Clients.Open(Name).Get(ctx, key)
		w.check(err)
		r, err := etcd.Range(ctx, &pb.RangeRequest{Key: key})
		w.check(err)
		if string(native.Value) != "kept" || string(r.Kvs[0].Value) != "kept" {
			t.Errorf("the promoted site has %q and %v", native.Value, r.Kvs)
		}
	})
}

func TestADialAndARequestTakeOneRoundTripEach(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		const rtt = 80 * time.Millisecond
		w.Separate(rtt, w.Clients, w.Storage)
		listener, err := w.Storage.Listen("tcp", w.Storage.IP()+":1")
		w.check(err)
		began := time.Now()
		near, err := w.Clients.Dial(t.Context(), listener.Addr().String())
		w.check(err)
		far, err := listener.Accept()
		w.check(err)
		for _, ends := range [][2]net.Conn{{near, far}, {far, near}} {
			_, err = ends[0].Write([]byte{1})
			w.check(err)
			_, err = ends[1].Read([]byte{0})
			w.check(err)
		}
		if took := time.Since(began); took != 2*rtt {
			t.Errorf("a dial and a request took %v on the fake clock, want %v", took, 2*rtt)
		}
	})
}
