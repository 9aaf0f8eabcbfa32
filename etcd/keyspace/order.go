package keyspace

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
	"sort"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// Watchers must see the events of a revision in the order of the transaction's operations, but rows
// come back from storage in key order. If the two orders differ, the head row of that revision
// therefore has one more field, the event order.
//
// The field describes only the version of the head that carries it.

// EventOrder is the order of a revision's events. It is nil if that is key order.
//
// It divides the keys into runs, which are listed in key order. Within a run, events are in key
// order. An operation that deletes a span is one run, however many keys it has.
type EventOrder []eventRun

type eventRun struct {
	start []byte // the run's lower bound; empty for the first run
	rank  uint64 // orders the runs
}

// eventOrder returns the order of the key rows among the rows that a request wrote.
func eventOrder(head []byte, written []procedure.Row) (order EventOrder) {
	keyOf := func(i int) []byte { return written[i].Key[len(head)+1:] }
	isKey := func(i int) bool { return written[i].Key[len(head)] == tagKey }
	sorted, last := true, -1
	for i := 0; i < len(written) && sorted; i++ {
		if isKey(i) {
			sorted, last = last < 0 || bytes.Compare(keyOf(last), keyOf(i)) < 0, i
		}
	}
	if sorted { // the usual case, which does not allocate
		return nil
	}
	var keys []eventRun
	for i := range written {
		if isKey(i) {
			keys = append(keys, eventRun{keyOf(i), uint64(len(keys))})
		}
	}
	slices.SortFunc(keys, func(a, b eventRun) int { return bytes.Compare(a.start, b.start) })
	order = EventOrder{{rank: keys[0].rank}}
	for i, k := range keys[1:] {
		if before := keys[i]; k.rank != before.rank+1 {
			// The shortest prefix that sorts after the previous key is enough.
			order = append(order, eventRun{k.start[:commonPrefix(before.start, k.start)+1], k.rank})
		}
	}
	return order
}

func commonPrefix(a, b []byte) (n int) {
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}
	return n
}

// appendTo appends the order to an encoded head. Each run is its rank and its start.
func (o EventOrder) appendTo(head []byte) []byte {
	if o == nil {
		return head
	}
	var field []byte
	for _, r := range o {
		field = protowire.AppendBytes(binary.AppendUvarint(field, r.rank), r.start)
	}
	head = protowire.AppendTag(head, fieldEventOrder, protowire.BytesType)
	return protowire.AppendBytes(head, field)
}

// DecodeRevision is like DecodeHead, but also returns the order of the events that were written
// with this version of the head. The order aliases value.
func DecodeRevision(value []byte) (h Head, order EventOrder, err error) {
	h, field, err := decodeHead(value)
	for err == nil && len(field) > 0 {
		d := decoder{field}
		rank := d.next()
		start, size := protowire.ConsumeBytes(d.data)
		if size < 0 {
			return h, nil, errMalformed
		}
		order, field = append(order, eventRun{start, rank}), d.data[size:]
	}
	return h, order, err
}

// Sorted returns events in transaction order. They may be any of the revision's events, and must be
// in key order. The argument is not modified.
func (o EventOrder) Sorted(events []*mvccpb.Event) []*mvccpb.Event {
	if o == nil || len(events) < 2 {
		return events
	}
	rank := func(e *mvccpb.Event) uint64 {
		after := sort.Search(len(o), func(i int) bool {
			return bytes.Compare(o[i].start, e.Kv.Key) > 0
		})
		return o[max(after-1, 0)].rank
	}
	events = slices.Clone(events)
	slices.SortStableFunc(events, func(a, b *mvccpb.Event) int {
		return cmp.Compare(rank(a), rank(b))
	})
	return events
}

// orderEvents sorts the events of each revision. changes has the row of each event.
func (q *query) orderEvents(events []*mvccpb.Event, changes []procedure.Change) {
	for from, to := 0, 1; from < len(events); from, to = to, to+1 {
		for to < len(events) && changes[to].Version == changes[from].Version {
			to++
		}
		if to-from == 1 {
			continue
		}
		value, _ := q.past.At(changes[from].Version).Get(q.head)
		_, order, err := DecodeRevision(value)
		if err != nil {
			q.code = codeCorrupt
		}
		copy(events[from:to], order.Sorted(events[from:to]))
	}
}
