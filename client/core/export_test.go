package core

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// exportFive exports five ranges in one call. Range i responds with the value i at timestamp 10+i,
// and in reverse order. edit changes the response of range 2.
func exportFive(t *testing.T, window uint8, edit func(*kv.Response)) (got kv.Response) {
	var sent []kv.Request
	c := New(Config{Client: 1, Random: func() uint64 { return 0 }},
		recorder{send: func(_ ids.NodeID, r *kv.Request) { sent = append(sent, *r) }})
	for i := range uint64(5) {
		c.cache.merge(descriptor(2+i, 1, fmt.Sprint(" ", i), fmt.Sprint(" ", i+1), 1), 1)
	}
	c.Start(time.Second, &Call{
		Request: kv.Request{
			Verb: kv.VerbExport, Flags: kv.FlagVersions, Key: key("0"), End: key("5"), Limit: 1,
			ExpectedVersion: 3, Expected: kv.ExportCursor(7), Ahead: kv.ReadAhead{Ranges: window},
		},
		Done: func(r *kv.Response) { got = *r },
	})
	for i, r := range slices.Backward(sent) {
		if r.ExpectedVersion != 3 || (r.Expected != nil) != (i == 0) || r.Limit != 1 {
			t.Errorf("request %d is %+v", i, r)
		}
		response := &kv.Response{
			ID: r.ID, Timestamp: hlc.Timestamp(10 + i), Value: fmt.Append(nil, i),
			ResumeKey: key(fmt.Sprint(i + 1)),
		}
		if i == 2 {
			edit(response)
		}
		c.Response(time.Second, 1, response)
	}
	return got
}

func TestAnExportReadsTheRangesOfItsWindowAtOnce(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		window        uint8
		edit          func(*kv.Response)
		value, resume string
		cursor        hlc.Timestamp
	}{
		"no window":  {0, nil, "0", "1", 0},
		"two ranges": {1, nil, "01", "2", 0},
		"all":        {8, func(*kv.Response) {}, "01234", "5", 0},
		"a full page": {8, func(r *kv.Response) {
			r.More, r.ResumeKey, r.Instant = true, key("2x"), 9
		}, "012", "2x", 9},
		"a missed split": {8, func(r *kv.Response) { r.ResumeKey = key("2x") }, "012", "2x", 0},
		"a failure":      {8, func(r *kv.Response) { r.Code = kv.CodeBelowThreshold }, "01", "2", 0},
	} {
		got := exportFive(t, test.window, test.edit)
		if got.Code != kv.CodeOK || string(got.Value) != test.value || got.Instant != test.cursor ||
			!bytes.Equal(got.ResumeKey, key(test.resume)) || got.More != (test.cursor != 0) ||
			got.Timestamp != hlc.Timestamp(9+len(test.value)) ||
			test.window > 0 && len(got.Rows) != len(test.value) {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

// A node that leads both halves sends no redirect, and an export's response has no descriptors.
func TestAnExportThatFindsASplitDistrustsTheCachedRange(t *testing.T) {
	t.Parallel()
	for _, end := range []string{"3", "5"} { // the span has one cached range, or more
		for _, r := range []kv.Response{
			{ResumeKey: key("1")}, {ResumeKey: key("1"), More: true, Instant: 9}, {ResumeKey: key("3")},
		} {
			c := New(Config{Client: 1, Random: func() uint64 { return 0 }},
				recorder{send: func(_ ids.NodeID, sent *kv.Request) { r.ID = cmp.Or(r.ID, sent.ID) }})
			c.cache.merge(descriptor(2, 1, " 0", " 3", 1), 1)
			c.cache.merge(descriptor(3, 1, " 3", " 5", 1), 1)
			c.Start(time.Second, &Call{Done: func(*kv.Response) {}, Request: kv.Request{
				Verb: kv.VerbExport, Key: key("0"), End: key(end), Ahead: kv.ReadAhead{Ranges: 1},
			}})
			c.Response(time.Second, 1, &r)
			split := !r.More && bytes.Equal(r.ResumeKey, key("1"))
			if got := c.cache.find(key("1"), false).suspect; got != split {
				t.Errorf("after %+v for a span up to %s: suspect is %v", r, end, got)
			}
		}
	}
}
