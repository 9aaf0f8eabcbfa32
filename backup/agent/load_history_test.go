package agent

import (
	"reflect"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
)

func TestEachEndedLoadIsNotedOnceWithItsPeriod(t *testing.T) {
	t.Parallel()
	a, b := format.Loading{Prefix: []byte("a"), Began: 5}, format.Loading{Prefix: []byte("b")}
	var h loadHistory
	for range 2 { // an export has the newest version first, and may be repeated
		h.add(loadsAt{40, nil}, loadsAt{30, []format.Loading{b}}, loadsAt{20, []format.Loading{a, b}},
			loadsAt{10, []format.Loading{a}})
	}
	h.add(loadsAt{50, []format.Loading{b}})
	got, ended := h.complete(nil)
	want := []format.Loading{
		b, {Prefix: a.Prefix, Began: 5, Ended: 30}, {Prefix: b.Prefix, Began: 20, Ended: 40},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	h.forget(ended)
	if got, _ := h.complete(want[:1]); len(got) != 1 {
		t.Errorf("after the note, got %+v", got)
	}
}
