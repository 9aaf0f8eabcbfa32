package restore

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// losesWrites reports whether the primary may have accepted writes that the cluster lacks. Its
// sessions and leases then get new IDs; see beginSession. A drill keeps the IDs, because it may be
// interrupted, and a later promotion then continues with the log.
func (p *promotion) losesWrites() bool {
	r := p.progress()
	return !r.Planned && !r.Drill && !canary.On(canary.PromotionKeepsSessions)
}

// changeSessionIDs moves the keys of each session to a new one. A session's row is deleted with
// the last of them, so an interrupted change can be repeated.
func (p *promotion) changeSessionIDs(parent context.Context) error {
	writer := &run{o: &p.o, cluster: p.cluster}
	group, ctx := errgroup.WithContext(parent)
	group.SetLimit(sessionsInFlight)
	var next *session
	var attachments []rows.Row
	move := func() {
		if s, attached := next, attachments; s != nil {
			group.Go(func() error { return writer.moveSession(ctx, s, attached) })
		}
	}
	all := format.Span{Start: []byte{kv.SessionPrefix}, End: kv.SessionsEnd()}
	err := rows.Each(p.export(ctx, all, 0), func(row rows.Row) error {
		switch id, key, ok := kv.CutSessionKey(row.Key); {
		case ok && len(key) == 0:
			move()
			next, attachments = writer.beginSession(id, row), nil
		case ok && next != nil && id == next.saved: // any other session has expired
			attached := rows.Row{Key: bytes.Clone(key), Timestamp: row.Timestamp}
			attachments = append(attachments, attached)
		}
		return ctx.Err()
	})
	if err == nil {
		move()
	}
	return cmp.Or(group.Wait(), err)
}

// moveSession attaches the keys that still have the given versions to s, and ends their former
// session. Its attachments then apply to no key, and the nodes clean them up.
func (r *run) moveSession(ctx context.Context, s *session, attached []rows.Row) error {
	get := func(ctx context.Context, a rows.Row) (*kv.Response, error) {
		end := append(bytes.Clone(a.Key), 0) // unlike a get, a scan returns the marks
		return r.cluster.do(ctx, &kv.Request{Verb: kv.VerbScan, Key: a.Key, End: end, Limit: 1})
	}
	for some := range slices.Chunk(attached, callsInFlight) {
		now, err := inParallel(ctx, some, get)
		for i := 0; i < len(now) && err == nil; i++ {
			if got := now[i].Rows; len(got) > 0 && got[0].Version == some[i].Timestamp {
				row := rows.Row{Value: got[0].Value, Marks: got[0].Marks}
				err = r.attach(ctx, s, some[i].Key, row)
			}
		}
		if err != nil {
			return err
		}
	}
	s.ops = append(s.ops, kv.Op{Key: kv.SessionKey(s.saved), Delete: true})
	return r.finishSession(ctx, s)
}
