package kv

import (
	"encoding/binary"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/rows"
)

const (
	fence  = "cart/7/line/0000000000000000042"
	waiter = fence + "/00000000000000ab-ABCD2345"
)

func TestShapesOfLockKeys(t *testing.T) {
	t.Parallel()
	for key, want := range map[string]bool{
		"cart/7/line": true, fence: true, waiter: true, fence + "/00000000000000ab-0189abcd": true,
		"": false, "line": false, "cart/7/line/": false, "cart/7/lines": false, "cart/7/line/42": false,
		fence + "0": false, fence + "/": false, waiter + "0": false, fence[:len(fence)-1] + "x": false,
		fence + "/0000000000000xab-ABCD2345": false,
	} {
		if IsLockKey([]byte(key)) != want {
			t.Errorf("IsLockKey(%q) is not %v", key, want)
		}
	}
	for span, want := range map[[2]string]bool{
		{"cart/7/line", fence}: true, {fence, waiter + "\x00"}: true, {waiter, waiter + "\x00"}: true,
		{"cart/7/", "cart/70"}: false, {"cart/7/line", "cart/7/linf"}: false, {fence, ""}: false,
		{"cart/7/line/", "cart/7/line0"}: false, {"cart/7/", fence}: false, {"cart/6/line", fence}: false,
	} {
		if WithinLock([]byte(span[0]), []byte(span[1])) != want {
			t.Errorf("WithinLock(%q) is not %v", span, want)
		}
	}
}

// The previous release refuses a request with a field that it does not know.
func TestMarksNeedNoNewRequestField(t *testing.T) {
	t.Parallel()
	r := &Request{Verb: VerbAtomic, Ops: []Op{{Key: []byte("k"), Marks: rows.AllMarks, SparesLock: true}}}
	if present, _ := binary.Uvarint(AppendRequest(nil, r)[2:]); present != reqOps|reqExpected {
		t.Errorf("the request has the fields %b", present)
	}
}

func TestIngestCountsOfThePreviousRelease(t *testing.T) {
	t.Parallel()
	var got IngestCounts
	if !got.AddEncoded([]byte{2, 4, 6, 8}) || got != (IngestCounts{1, 2, 3, 4, 0}) {
		t.Errorf("the counts are %+v", got)
	}
}
