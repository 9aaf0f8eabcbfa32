package interleave

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/history"
)

// additions returns an addition to each counter. The checker recognizes them by their deltas.
func additions(counters ...string) (writes []history.Row) {
	for _, key := range counters {
		writes = append(writes, history.Row{Key: key, Delta: rand.Int64N(1<<45)<<1 - 1<<44 | 1})
	}
	return writes
}

// counters returns the counter of the call's group, and mostly one in another range.
func (c *call) counters() []string {
	other := pick([]string{"a/", "d/", group(pick(c.keys))})
	return slices.Compact([]string{group(c.key) + "n", other + "n"})
}

// mayAdd sometimes returns counters.
func (c *call) mayAdd() []string {
	if chance(0.2) {
		return c.counters()
	}
	return nil
}

func add(c *call) {
	o := c.begin(history.Strict)
	o.Writes = additions(group(c.key) + "n")
	w := &o.Writes[0]
	sum, err := c.client.Add(c.ctx, []byte(w.Key), w.Delta)
	if err == nil {
		w.Value = strconv.FormatInt(sum, 10)
	}
	c.finish(o, err)
}

func addIn(tx *client.Tx, counters []string) []history.Row {
	writes := additions(counters...)
	for _, w := range writes {
		tx.Add([]byte(w.Key), w.Delta)
	}
	return writes
}

// addTxn runs several transactions that only add, so that their locks overlap.
func addTxn(c *call) {
	var all sync.WaitGroup
	for range 1 + rand.IntN(3) {
		own, counters := *c, c.counters()
		own.client = pick(c.clients)
		all.Go(func() {
			own.txn(noReads, func(tx *client.Tx) []history.Row { return addIn(tx, counters) })
		})
	}
	all.Wait()
}

func addInRequest(request *apipb.CommitRequest, counters []string) []history.Row {
	writes := additions(counters...)
	for _, w := range writes {
		request.Writes = append(request.Writes,
			&apipb.Write{Key: []byte(w.Key), Operation: &apipb.Write_Add{Add: w.Delta}})
	}
	return writes
}

// apiRepeatedAdd delivers one request twice at once, as a proxy may. It must be applied only once.
func apiRepeatedAdd(c *call) {
	now, err := c.api().Read(c.ctx, &apipb.ReadRequest{Keys: [][]byte{[]byte(c.key)}})
	if err != nil {
		return
	}
	o := c.begin(history.Strict)
	request := &apipb.CommitRequest{RequestId: c.value(), Issued: now.Snapshot, SingleUseId: chance(0.7)}
	o.Writes = addInRequest(request, c.counters())
	var versions [2]uint64
	var both sync.WaitGroup
	for i := range versions {
		both.Go(func() {
			response, _ := c.api().Commit(c.ctx, request)
			versions[i] = response.GetVersion()
		})
	}
	both.Wait()
	low, high := min(versions[0], versions[1]), max(versions[0], versions[1])
	if low != 0 && low != high {
		c.t.Errorf("%sone request was committed at %d and at %d", violationPrefix, low, high)
	}
	if setVersion(o.Writes, high); high == 0 {
		c.record(o, history.Unknown)
	} else {
		c.record(o, history.Succeeded)
	}
}
