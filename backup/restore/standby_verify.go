package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const maxExamples = 20

// Comparison is the result of VerifyStandby.
type Comparison struct {
	Version           hlc.Timestamp // of the primary
	Rows, Differences int64
	Examples          []string
}

func (c *Comparison) note(format string, args ...any) {
	if c.Differences++; len(c.Examples) < maxExamples {
		c.Examples = append(c.Examples, fmt.Sprintf(format, args...))
	}
}

// verifier is one run of VerifyStandby.
type verifier struct {
	*standby
	snapshot hlc.Timestamp // of the standby
	result   Comparison
	// Index 0 is for the backup, and 1 for the standby.
	attached [2]*sessions.Index
	session  [2]uint64 // the last one that has a row
}

// VerifyStandby compares a standby with what a restore of its version would give. It changes
// nothing, and the standby may keep following meanwhile.
func VerifyStandby(
	ctx context.Context, c *client.Client, b *format.Backup, o Options,
) (Comparison, error) {
	v := &verifier{standby: &standby{cluster: newCluster(c, o.Timeout), backup: b, o: o}}
	if err := v.chooseSnapshot(ctx); err != nil {
		return v.result, err
	}
	group, ctx := errgroup.WithContext(ctx)
	reading, done := context.WithCancel(ctx)
	group.Go(func() error {
		defer done()
		return v.compare(ctx)
	})
	group.Go(func() error { // each export protects the snapshot for one GC window
		for err := error(nil); err == nil; err = ctxtime.Sleep(reading, standbyRenewEvery) {
			none := format.Span{Start: []byte{kv.UserPrefix}, End: []byte{kv.UserPrefix, 0}}
			_, _ = v.export(reading, none, v.snapshot).Next()
		}
		return nil
	})
	err := group.Wait()
	if errors.Is(err, client.ErrTooOld) {
		err = ops.Errorf(client.ErrTooOld, "the standby could not keep its history during the comparison: once it has caught up, stop flotilla standby run and its spares, verify, and start them again")
	}
	return v.result, err
}

func (v *verifier) chooseSnapshot(ctx context.Context) error {
	status, err := v.mode.Read(ctx)
	if err = cmp.Or(err, v.checkCopy()); err != nil {
		return err
	}
	p := v.progress()
	v.result.Version, v.snapshot = hlc.Timestamp(p.Applied), hlc.Timestamp(p.Snapshot)
	switch {
	case p.Committed:
		return ops.Errorf(client.ErrConflict, "the standby is being promoted: finish flotilla standby promote")
	case status.Record.Header.Owner != "" && status.SilentMillis < standbyGone.Milliseconds():
		return nil
	case p.Applied != p.Target:
		return ops.Errorf(client.ErrConflict, "the standby stopped inside a batch: start flotilla standby run first")
	}
	v.snapshot, err = bulk.ClusterNow(ctx, v.Conn) // nothing has kept the recorded one readable
	return err
}

func (v *verifier) compare(ctx context.Context) error {
	b := v.backup.WithTimeline(format.Timeline(v.progress().Timeline))
	v.o.follows = true
	saved, err := readContents(ctx, b, &v.o, v.result.Version, &Result{})
	if err != nil {
		return err
	}
	defer saved.close()
	users, err := v.compareAccess(ctx, saved.access)
	if err = cmp.Or(err, v.readScale(ctx)); err != nil {
		return err
	}
	for _, change := range users.result.Changes {
		v.result.note("the users differ, unless they have just changed; a restore would %s", change)
	}
	for i := range v.attached {
		v.attached[i] = sessions.NewIndex(v.o.TempDir, []byte{kv.UserPrefix}, []byte{kv.EndPrefix})
		defer v.attached[i].Close() //nolint:errcheck // only a temporary file is released
	}
	span := format.Span{Start: []byte{kv.SessionPrefix}, End: []byte{kv.EndPrefix}}
	p := Progress{Step: "comparing", Total: saved.totalBytes()}
	return eachPair(saved.Rows(ctx, span), v.exportAll(ctx, span, v.snapshot),
		func(left, right rows.Row) error {
			p.Done += int64(len(left.Key) + len(left.Value))
			if v.result.Rows%progressRows == 0 {
				v.o.report(p)
			}
			return v.compareRow(ctx, [2]rows.Row{left, right})
		})
}

func (v *verifier) compareRow(ctx context.Context, pair [2]rows.Row) (err error) {
	key := pair[0].Key
	if !agent.Stored(key) {
		return nil
	}
	pair[0].Expiry = v.scale.expiry(pair[0], v.result.Version)
	var session [2]uint64
	for i := range pair {
		if session[i], err = v.interpret(ctx, i, &pair[i]); err != nil {
			return err
		}
	}
	saved, own := pair[0], pair[1]
	if !saved.Deleted {
		v.result.Rows++
	}
	// A skew delays expiries by what it was when they were applied.
	skewed := v.scale.skew != 0 || v.scale.source.Sequence != 0
	name := func() string { return humanize.Key(key[:min(len(key), 1+shownPrefixBytes)]) }
	switch {
	case saved.Deleted && own.Deleted, key[0] == kv.KeyspacePrefix && sameKeyspaceRow(saved, own):
	case own.Deleted:
		v.result.note("the standby lacks %s", name())
	case saved.Deleted:
		v.result.note("only the standby has %s", name())
	case !bytes.Equal(saved.Value, own.Value):
		v.result.note("%s has another value", name())
	case saved.Expiry != own.Expiry && (!skewed || saved.Expiry == 0 || own.Expiry == 0):
		v.result.note("%s has another expiry", name())
	case session[0] != session[1]:
		v.result.note("%s has another session", name())
	}
	return nil
}

// interpret returns the session of a key. It marks a row as deleted if it has no effect by itself:
// an attachment, an expired key, or the key of a session that has ended.
func (v *verifier) interpret(ctx context.Context, side int, row *rows.Row) (uint64, error) {
	switch id, key, ofSession := kv.CutSessionKey(row.Key); {
	case row.Deleted:
	case ofSession && len(key) == 0:
		v.session[side] = id
	case ofSession:
		row.Deleted = true
		if id != v.session[side] {
			id = endedSession
		}
		return 0, v.attached[side].Add(
			rows.Row{Key: kv.AttachedKey(id, key), Timestamp: row.Timestamp})
	case row.Key[0] == kv.UserPrefix:
		m, err := v.attached[side].Find(ctx, row.Key, row.Timestamp)
		row.Deleted = m.Attached && m.Session == endedSession || kv.Expired(row.Expiry, v.snapshot)
		return m.Session, err
	}
	return 0, nil
}

// endedSession is an ID that no session has.
const endedSession = 0

// sameKeyspaceRow reports whether a standby's row mirrors the backup's.
func sameKeyspaceRow(saved, own rows.Row) bool {
	if !kv.IsKeyspaceHead(saved.Key) {
		return saved.Deleted == own.Deleted && bytes.Equal(saved.Value, own.Value)
	}
	a, errA := model.DecodeHead(saved.Value)
	b, errB := model.DecodeHead(own.Value)
	return errA == nil && errB == nil && (a.Mirrored() == b.Mirrored() ||
		(saved.Deleted || a.Removed) && (own.Deleted || b.Removed))
}
