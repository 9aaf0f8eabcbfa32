package datastore

import (
	"context"
	"errors"
	"os"
	"testing"

	ds "github.com/ipfs/go-datastore"
	"github.com/ipfs/go-datastore/query"
	dstest "github.com/ipfs/go-datastore/test"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

func TestMain(m *testing.M) {
	code := m.Run()
	testcluster.RemoveBuilds()
	os.Exit(code)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// open returns a datastore on three node processes, with its keys in several ranges.
func open(t *testing.T) *Datastore {
	t.Helper()
	t.Chdir("../..") // the nodes are built in the main module
	cluster := &testcluster.Cluster{T: t}
	for range 3 {
		cluster.Add()
	}
	cluster.KillOnCleanup()
	cluster.StartAll()
	c := cluster.Open()
	for _, at := range []string{"ds/5", "ds/b", "ds/prefix/sub"} {
		must(t, c.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) error {
			_, err := a.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(at))})
			return err
		}))
	}
	return New(c, "ds")
}

func TestDatastore(t *testing.T) {
	d := open(t)
	dstest.ElemCount = 20 // the suite's minimum: every case runs, with a fifth of the commits
	dstest.SubtestAll(t, d)
	t.Run("transactions", func(t *testing.T) { transactions(t, d) })
}

// go-datastore's suite has no transactions. Here two each add a key to an empty datastore.
func transactions(t *testing.T, d *Datastore) {
	ctx := t.Context()
	var txns []ds.Txn
	for _, key := range []string{"/a", "/z"} {
		tx, err := d.NewTransaction(ctx, false)
		must(t, err)
		must(t, tx.Put(ctx, ds.NewKey(key), []byte("v")))
		results, err := tx.Query(ctx, query.Query{})
		must(t, err)
		if all, err := results.Rest(); err != nil || len(all) != 1 || all[0].Key != key {
			t.Fatalf("the transaction that wrote %s sees %v, %v", key, all, err)
		}
		txns = append(txns, tx)
	}
	must(t, txns[0].Commit(ctx))
	if err := txns[1].Commit(ctx); !errors.Is(err, client.ErrConflict) {
		t.Errorf("the second commit returned %v", err)
	}
	for key, want := range map[string]bool{"/a": true, "/z": false} {
		if has, err := d.Has(ctx, ds.NewKey(key)); err != nil || has != want {
			t.Errorf("%s exists: %v, %v", key, has, err)
		}
	}
}
