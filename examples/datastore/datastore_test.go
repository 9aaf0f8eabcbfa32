package datastore

import (
	"context"
	"errors"
	"os"
	"reflect"
	"slices"
	"testing"

	ds "github.com/ipfs/go-datastore"
	"github.com/ipfs/go-datastore/query"
	dstest "github.com/ipfs/go-datastore/test"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// splits are the bounds between the ranges of a datastore's keys.
var splits = []string{"ds/5", "ds/b", "ds/prefix/sub"}

func TestMain(m *testing.M) {
	dstest.ElemCount = 20 // the suite's minimum: every case runs, with a fifth of the commits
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
	for _, at := range splits {
		must(t, c.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) error {
			_, err := a.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(at))})
			return err
		}))
	}
	return New(c, "ds")
}

// openInMemory is like open, on the in-memory cluster.
func openInMemory(t *testing.T) *Datastore {
	t.Helper()
	cluster := clienttest.Start(t, 3)
	for _, at := range splits {
		cluster.Split(at)
	}
	c, err := client.Open(t.Context(), cluster.Endpoints())
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return New(c, "ds")
}

func TestDatastore(t *testing.T) {
	d := open(t)
	// The combinations wait for about 50,000 commits, one at a time.
	isCombinations := func(f func(*testing.T, ds.Datastore)) bool {
		return reflect.ValueOf(f).Pointer() == reflect.ValueOf(dstest.SubtestCombinations).Pointer()
	}
	dstest.BasicSubtests = slices.DeleteFunc(dstest.BasicSubtests, isCombinations)
	dstest.SubtestAll(t, d)
	t.Run("transactions", func(t *testing.T) { transactions(t, d) })
}

// The combinations of offsets, limits, filters and orders test only the adapter.
func TestQueryCombinations(t *testing.T) { dstest.SubtestCombinations(t, openInMemory(t)) }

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
