package client_test

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/conformance"
)

func TestConformanceConflicts(t *testing.T) {
	t.Parallel()
	conformance.Conflicts(t, open(t, clienttest.Start(t, 3)))
}

func TestConformanceFailover(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	conformance.Failover(t, open(t, s), s)
}

func TestConformanceRefusals(t *testing.T) {
	t.Parallel()
	c := open(t, clienttest.Start(t, 3))
	conformance.Refusals(t, c)
	conformance.TooOld(t, c)
}

// The response to the first attempt is lost with its connection, and the range splits before the
// retry.
func TestAConflictNamesItsKeyThroughRetriesAndSplits(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	c := open(t, s)
	ctx := t.Context()
	version := must[client.Version](t)
	a := version(c.Put(ctx, []byte("a"), []byte("1")))
	b := version(c.Put(ctx, []byte("b"), []byte("2")))
	lost := false
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb != kv.VerbAtomic || lost {
			return clienttest.Serve
		}
		lost = true
		return clienttest.CutAfter
	})
	s.Split("m")
	_, err := c.Atomic(ctx, []client.Op{
		client.PutOp([]byte("a"), nil, client.IfVersion(a)),
		client.PutOp([]byte("b"), nil, client.IfVersion(b-1)),
	})
	conflict, ok := errors.AsType[*client.ConflictError](err)
	if !lost || !ok || string(conflict.Key) != "b" || conflict.Version != b {
		t.Errorf("a is at %d, b at %d: %v", a, b, err)
	}
}

// Not parallel: the test counts attempts, and a commit that gets no CPU time for half a second is
// retried.
func TestConformanceTransactions(t *testing.T) {
	conformance.Transactions(t, open(t, clienttest.Start(t, 3)))
}

func TestConformanceHistoricalReads(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	s.Split("past/m")
	s.Transfer("past/z", 2)
	conformance.Past(t, open(t, s))
}

func TestConformanceExpiry(t *testing.T) {
	t.Parallel()
	conformance.Expiry(t, open(t, clienttest.Start(t, 3)))
}

func TestConformanceCounters(t *testing.T) {
	t.Parallel()
	conformance.Counters(t, open(t, clienttest.Start(t, 3)))
}

func TestConformanceDelimiters(t *testing.T) {
	t.Parallel()
	for seed := range uint64(5) {
		conformance.Delimiters(t, open(t, clienttest.Start(t, 3)), seed)
	}
}
