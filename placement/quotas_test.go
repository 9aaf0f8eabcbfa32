package placement

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// directoryOf takes the start and the end of each range. Their sizes are 1, 2, 4 and so on.
func directoryOf(bounds ...string) *directory {
	dir := newDirectory()
	for i := 0; i < len(bounds); i += 2 {
		dir.insert(&rangeState{
			desc: &metapb.RangeDescriptor{
				RangeId: uint64(i + 2), Start: []byte("\x20" + bounds[i]), End: []byte("\x20" + bounds[i+1]),
			},
			stats: packStats(&metapb.RangeStats{}), load: load{bytes: 1 << (i / 2)},
		})
	}
	return dir
}

func TestAPrefixIsMeasuredOnlyOnceItsRangesCoverItExactly(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		bounds   []string
		size     int64
		measured bool
	}{
		{[]string{"a", "b", "b", "b1", "b1", "c", "c", "d"}, 2 + 4, true},
		{[]string{"a", "b1", "b1", "c"}, 2, false},
		{[]string{"b", "b1", "b1", "d"}, 1, false},
		{[]string{"b", "b1", "b2", "c"}, 1 + 2, false},
		{[]string{"b", "b1"}, 1, false},
		{nil, 0, false},
	} {
		for _, limit := range []int{1, 100} {
			p := &trackedPrefix{}
			p.start, p.end = rules.Span([]byte("b"))
			p.cursor = p.start
			for range 7 {
				p.walk(directoryOf(c.bounds...), limit)
			}
			if p.sum.bytes != c.size || p.measured != c.measured {
				t.Errorf("%q, %d at a time: %d bytes, measured=%v", c.bounds, limit, p.sum.bytes, p.measured)
			}
		}
	}
}

func TestAGapDoesNotShrinkAPrefix(t *testing.T) {
	t.Parallel()
	p := &trackedPrefix{}
	p.start, p.end = rules.Span([]byte("b"))
	p.cursor = p.start
	p.walk(directoryOf("b", "b1", "b1", "c"), 100)
	if p.walk(directoryOf("b", "b1"), 100); p.sum.bytes != 3 {
		t.Errorf("with a gap: %d bytes", p.sum.bytes)
	}
	if p.walk(directoryOf("b", "c"), 100); p.sum.bytes != 1 {
		t.Errorf("without: %d bytes", p.sum.bytes)
	}
}

func TestQuotaBoundsAreSplitAndNeverMerged(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 7, 3)
	w.nodes[0].desc.NewestVersion = uint64(w.nodes[0].d.cfg.Newest)
	w.run(2 * time.Second)
	d, prefix := w.nodes[0].d, []byte{0, 1, 0x80} // a last byte that is not valid UTF-8
	err := meta.ErrRetry
	w.runUntil(time.Minute, "the quota is stored", func() bool {
		if errors.Is(err, meta.ErrRetry) {
			quota := &metapb.Quota{Prefix: prefix, LimitBytes: 1 << 20}
			d.SetQuotas(&adminpb.SetQuotasRequest{Set: []*metapb.Quota{quota}}, func(e error) { err = e })
		}
		return err == nil
	})
	w.runUntil(time.Minute, "the prefix is measured", func() bool { return d.Usage()[0].Measured })
	c := d.cluster
	r := c.dir.before([]byte{0x20, 0, 1, 0x81})
	if !bytes.Equal(r.desc.Start[1:], prefix) || !bytes.Equal(r.desc.End, []byte{0x20, 0, 1, 0x81}) {
		t.Errorf("the prefix ends in %v", r.desc)
	}
	for _, why := range []string{c.unmergeable(c.dir.previous(r), r), c.unmergeable(r, c.dir.after(r))} {
		if !strings.Contains(why, "quota") {
			t.Errorf("a merge is refused with %q", why)
		}
	}
}
