package loadcmd

import (
	"context"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestUsageErrorsComeBeforeConnecting(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{
		{"run"}, {"run", "ycsb-z"}, {"run", "put", "get"}, {"load", "x"},
		{"run", "put", "--store", "redis"}, {"run", "put", "-o", "xml"},
		{"run", "put", "--clients", "many"}, {"run", "put", "--no-such-flag"},
		{"run", "put", "--clients", "0"}, {"run", "get", "--rate", "-1"},
		{"presplit", "--ranges", "0"}, {"spread", "--parallel", "0"}, {"spread", "--store", "etcd"},
		{"probe", "--dense", "-1"}, {"probe", "--read-rate", "0", "--write-rate", "0"},
		{"run", "bank", "--accounts", "1"}, {"run", "bank", "--hot", "1001"}, {"run", "bank", "--share", "1"},
		{"run", "txn", "--share", "2"}, {"run", "txn", "--keys", "0"}, {"run", "put", "--hot", "1"},
		{"run", "bank", "--ranges", "-1"}, {"verify", "--clients", "0"}, {"verify", "--store", "etcd"},
		{"verify", "now"}, {"run", "watch", "--watchers", "-1"},
		{"run", "put", "--watchers", "1"}, {"run", "watch", "--value-size", "8"},
		{"run", "watch", "--compact-every", "1s"}, {"run", "node-leases", "--compact-every", "-1s"},
		{"run", "node-leases", "--span"}, {"run", "put", "--report-every", "-1s"},
		{"reach", "--ranges", "0"}, {"reach", "now"}, {"look"}, {"look", ""}, {"look", "q", "--rounds", "0"},
	} {
		if code := run(context.Background(), args); code != exitUsage {
			t.Errorf("%q exits with %d", args, code)
		}
	}
	if code := run(context.Background(), []string{"--help"}); code != exitOK {
		t.Errorf("--help exits with %d", code)
	}
}

func TestVerifyOutput(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	args := []string{"verify", "--endpoints", strings.Join(s.Endpoints(), ","), "--ops", "300"}
	if code := run(t.Context(), args); code != exitOK {
		t.Errorf("exit %d", code)
	}
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate { return clienttest.Refuse })
	if code := run(t.Context(), append(args, "--timeout", "50ms")); code != exitUnavailable {
		t.Errorf("nothing was checked, but the exit code is %d", code)
	}
}

func TestBankUsesItsOwnRanges(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	args := []string{"run", "bank", "--endpoints", strings.Join(s.Endpoints(), ","), "--ops", "50",
		"--accounts", "10", "--ranges", "3"}
	if code := run(t.Context(), args); code != exitOK {
		t.Fatalf("exit %d", code)
	}
	c, err := client.Open(t.Context(), s.Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if ranges, err := userRanges(t.Context(), c, 3); err != nil || len(ranges) != 3 {
		t.Errorf("%d ranges, %v", len(ranges), err)
	}
	if _, err := userRanges(t.Context(), c, 2); err == nil || !strings.Contains(err.Error(), "more than 2 ranges") {
		t.Errorf("beyond the limit: %v", err)
	}
	for row, err := range c.Scan(t.Context(), nil, nil, client.WithLimit(1)) {
		if err != nil {
			t.Fatal(err)
		}
		if _, err := c.Put(t.Context(), row.Key, []byte("1")); err != nil {
			t.Fatal(err)
		}
	}
	if code := run(t.Context(), args); code != exitWrongData {
		t.Errorf("money was lost, but the exit code is %d", code)
	}
}

func TestWatchersOfOneKeyAndOfASpan(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	args := []string{"run", "watch", "--endpoints", strings.Join(s.Endpoints(), ","), "--ops", "50",
		"--watchers", "5"}
	for _, more := range []string{"--span=false", "--span"} {
		if code := run(t.Context(), append(args, more)); code != exitOK {
			t.Errorf("%s: exit %d", more, code)
		}
	}
}
