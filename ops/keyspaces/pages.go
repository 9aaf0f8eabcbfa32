package keyspaces

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/wrapperspb"

	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

const (
	// A page ends at pageBytes or pageRows. The leader's Raft worker stages a whole page at once,
	// and other ranges wait for it.
	pageBytes = 512 << 10
	pageRows  = 2048
	// pagesInFlight keeps the leader busy while earlier pages are replicated.
	pagesInFlight = 4
	// compactorKey is where Kubernetes API servers note their last compaction. A running server
	// panics if it disappears, so a load in place never deletes it.
	compactorKey = "compact_rev_key"
)

// page is a part of a source. It has only keys or only leases.
type page struct {
	model.Page
	leases bool
	bytes  int
}

// entries decodes the rows of a page.
func (p *page) entries() ([]*mvccpb.KeyValue, error) {
	list := make([]*mvccpb.KeyValue, len(p.Rows))
	for i, row := range p.Rows {
		var err error
		if list[i], err = model.DecodeContent(row.Key, row.Value); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// eachPage divides a source into pages. Their spans tile model.ContentSpan, so each row of the
// destination belongs to exactly one page. There is at least one page, which may be empty.
//
// The exception is the row with the relative key spared, unless that is nil. If the source lacks
// it, no page covers it, and so it is not deleted.
func eachPage(r *reader, spared []byte, visit func(*page) error) error {
	start, end := model.ContentSpan()
	p := &page{Page: model.Page{Start: start}}
	for {
		row, entry, err := r.next()
		last := errors.Is(err, io.EOF)
		if err != nil && !last {
			return err
		}
		if spared != nil && (last || bytes.Compare(row.Key, spared) >= 0) {
			if !bytes.Equal(row.Key, spared) {
				p.End = spared
				if err := visit(p); err != nil {
					return err
				}
				p = &page{Page: model.Page{Start: append(slices.Clip(spared), 0)}}
			}
			spared = nil
		}
		if last {
			p.End = end
			return visit(p)
		}
		both := slices.Concat(row.Key, row.Value)
		row = procedure.Row{Key: both[:len(row.Key):len(row.Key)], Value: both[len(row.Key):]}
		full := p.bytes+len(both) > pageBytes || len(p.Rows) == pageRows
		if len(p.Rows) > 0 && (full || p.leases != isLease(entry)) {
			p.End = row.Key
			if err := visit(p); err != nil {
				return err
			}
			p = &page{Page: model.Page{Start: row.Key}}
		}
		p.Rows, p.leases, p.bytes = append(p.Rows, row), isLease(entry), p.bytes+len(both)
	}
}

// sendPages applies all pages, and returns when none is in flight.
func (l *loader) sendPages(ctx context.Context, r *reader) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(pagesInFlight)
	var spared []byte
	// A chosen revision could be below that of the key, which an interrupted load may have written.
	if l.merges && !r.info.Removed && l.o.Revision == 0 {
		spared = model.KeyRow(nil, []byte(compactorKey))
	}
	err := eachPage(r, spared, func(p *page) error {
		group.Go(func() error { return l.sendPage(ctx, p) })
		return ctx.Err()
	})
	return cmp.Or(group.Wait(), err)
}

func (l *loader) sendPage(ctx context.Context, p *page) error {
	done := Result{Keys: int64(len(p.Rows)), Bytes: int64(p.bytes)}
	if p.leases {
		done.Keys, done.Leases = 0, done.Keys
	}
	if l.merges {
		if err := l.merge(ctx, p.Page); err != nil {
			return err
		}
	} else {
		if err := l.add(ctx, p); err != nil {
			return err
		}
		done.Written = done.Keys
	}
	l.count(done)
	return nil
}

// add writes a page to a destination that has no rows in its span.
func (l *loader) add(ctx context.Context, p *page) error {
	if l.o.DryRun || len(p.Rows) == 0 {
		return nil
	}
	list, err := p.entries()
	if err != nil {
		return err
	}
	return l.run(ctx, model.ContinueImport(l.id, list), &pb.RangeResponse{})
}

// merge makes the destination equal to a page. That takes several requests if the destination has
// many more rows in the page's span.
func (l *loader) merge(ctx context.Context, p model.Page) error {
	verb := kv.VerbRun
	if l.o.DryRun {
		verb = kv.VerbAsk
	}
	for {
		response := &wrapperspb.BytesValue{}
		if _, err := l.call(ctx, verb, p.Replace(l.id), response); err != nil {
			return err
		}
		d, err := model.DecodeDifference(response)
		if err != nil {
			return err
		}
		l.count(Result{Written: d.Written, Unchanged: d.Unchanged, Deleted: d.Deleted})
		if len(d.Resume) == 0 {
			return nil
		}
		p.Start = d.Resume
		for len(p.Rows) > 0 && bytes.Compare(p.Rows[0].Key, p.Start) < 0 {
			p.Rows = p.Rows[1:]
		}
	}
}

// count adds to the totals, and reports them.
func (l *loader) count(more Result) {
	l.mu.Lock()
	defer l.mu.Unlock()
	r := &l.result
	r.Keys, r.Leases, r.Bytes = r.Keys+more.Keys, r.Leases+more.Leases, r.Bytes+more.Bytes
	r.Written += more.Written
	r.Unchanged += more.Unchanged
	r.Deleted += more.Deleted
	if l.o.Progress != nil {
		l.o.Progress(*r)
	}
}
