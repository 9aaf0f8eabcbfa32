package keyspace

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

func TestAHeadWithoutOptionalFieldsHasTheReleasedEncoding(t *testing.T) {
	t.Parallel()
	h := Head{Revision: 7, Compacted: 3, Since: 9, Full: true, Quota: 100, Keep: 60, Loading: 5}
	if got, want := string(h.encode()), "\x01\x07\x03\x09\x01\x64\x3c\x05"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestADeletedSpanIsOneRunOfTheEventOrder(t *testing.T) {
	t.Parallel()
	head := kv.KeyspaceHead("test")
	var rows []procedure.Row
	for i := range 1000 {
		rows = append(rows, procedure.Row{Key: KeyRow(head, fmt.Appendf(nil, "old/%04d", i)), Delete: true})
	}
	if order := eventOrder(head, rows); order != nil {
		t.Errorf("keys in key order have the order %v", order)
	}
	rows = append(rows, procedure.Row{Key: KeyRow(head, []byte("new"))})
	if order := eventOrder(head, rows); len(order) != 2 || string(order[1].start) != "o" {
		t.Errorf("got the order %v, want two runs divided at \"o\"", order)
	}
}

func FuzzDecodeRevision(f *testing.F) {
	full := Head{
		Revision: 7, KeepRevisions: 1, MaxTxnOps: 2, MaxRequestBytes: 3, AuthDigest: 4,
		AuthEnabled: true, Migration: -5,
	}
	value := EventOrder{{rank: 1}, {start: []byte("k")}}.appendTo(full.encode())
	if h, order, err := DecodeRevision(value); h != full || len(order) != 2 || err != nil {
		f.Fatalf("decoded %+v with the order %v and error %v, want %+v", h, order, err, full)
	}
	for n := range len(value) + 1 {
		f.Add(value[:n])
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		h, order, err := DecodeRevision(value)
		if err != nil {
			return
		}
		again, sameOrder, err := DecodeRevision(order.appendTo(h.encode()))
		if again != h || fmt.Sprint(sameOrder) != fmt.Sprint(order) || err != nil {
			t.Errorf("%+v %v became %+v %v, error %v", h, order, again, sameOrder, err)
		}
	})
}
