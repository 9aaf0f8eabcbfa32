package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// splitBytes is how much of a full restore goes into one range. It leaves room for later writes
	// before a range of the default size splits again.
	splitBytes = defaults.RangeSize / 2
	// progressRows is the number of rows between reports, where nothing else paces them.
	progressRows = 1024
)

// FormatTime formats a timestamp in the local zone, in a form that --at accepts.
func FormatTime(ts hlc.Timestamp) string {
	return time.UnixMilli(ts.Wall()).Format("2006-01-02T15:04:05.000Z07:00")
}

// contents is what a backup holds in a scope at one timestamp. All its objects have been checked.
type contents struct {
	*history.State
	o        *Options
	backupID string

	rules     *metapb.RuleSet            // nil if none had been set
	quotas    *metapb.QuotaSet           // likewise
	access    *metapb.AccessList         // nil if access control was off
	keyspaces []keyspaces.Info           // sorted by name
	configs   map[string]*keyspaceConfig // by the keyspace's head

	accessVersion hlc.Timestamp // at which the source stored access
	replacesAuth  bool          // configs has other users than the keyspaces' rows

	attached *sessions.Index
	// bySession has each session's row, followed by its attachments with their keys' values.
	bySession *rows.Sorter

	scale    timeScale
	outdated bool          // see format.Overwrite
	promoted hlc.Timestamp // when a standby took over from the latest state's timeline, or 0

	keyBytes  int64    // of the native keys and their values; an upper bound in a full restore
	splitKeys [][]byte // in the destination
}

// readContents checks and reads the backup at a timestamp, or at its end if that is 0. It notes the
// timestamp and any warnings in result.
func readContents(
	ctx context.Context, b *format.Backup, o *Options, at hlc.Timestamp, result *Result,
) (*contents, error) {
	scale, err := readTimeScale(ctx, b, o, at)
	if err != nil {
		return nil, err
	}
	o.report(Progress{Step: "listing the backup"})
	snapshot, err := locate(ctx, b, o, cmp.Or(at, history.Latest))
	if err != nil {
		return nil, err
	}
	spans := []format.Span{o.span()}
	if o.Prefix != "" {
		spans = append(spans, prefixSpan(kv.SessionPrefix))
	}
	state, err := snapshot.Open(ctx, history.Options{
		Spans: spans, TempDir: o.TempDir, AllowMissing: !o.Replace, Salvage: o.Salvage,
		Progress: func(done, total int64) { o.report(Progress{"checking the backup", done, total}) },
	})
	switch {
	case errors.Is(err, history.ErrIncomplete):
		return nil, fmt.Errorf("%w, and --replace would delete them: restore with --as, or into an empty cluster", err)
	case errors.Is(err, format.ErrDamaged):
		return nil, explainDamage(err, snapshot)
	case err != nil:
		return nil, err
	case o.Replace && len(state.Losses) > 0:
		return nil, errors.Join(fmt.Errorf("%w, and --replace would delete the keys that it lacks: salvage with --as or --out, or into an empty cluster", format.ErrDamaged), state.Close())
	}
	sorting := rows.SorterConfig{Dir: o.TempDir, MemoryBytes: sessionSortMemory}
	c := &contents{
		State: state, o: o, backupID: b.ID(), scale: scale,
		attached:  sessions.NewIndex(o.TempDir, o.userSpan().Start, o.userSpan().End),
		bySession: rows.NewSorter(sorting),
	}
	if result.At = c.At; c.Doubt != "" {
		result.warnf("%s", c.Doubt)
		result.Incomplete = result.Incomplete || c.Mismatched
	}
	for _, span := range c.Missing() {
		if slices.ContainsFunc(spans, span.Overlaps) {
			result.warnf("the backup lacks the keys from %s to %s", humanize.Key(span.Start), humanize.Key(span.End))
			result.addLoss(history.Loss{Span: span.Intersect(o.span()), To: c.At})
		}
	}
	c.reportDamage(result)
	o.report(Progress{Step: "reading the backup"})
	if err = c.checkLatest(ctx, b, result); err == nil {
		err = c.read(ctx, result)
	}
	if err == nil && o.At != 0 {
		err = c.checkDeletions(ctx, result)
	}
	if err == nil && o.Keyspace == "" && !o.Undelete && !o.follows {
		err = c.checkLoads(ctx, b, result)
	}
	if errors.Is(err, client.ErrNotFound) && c.lost(o.span()) {
		err = fmt.Errorf("%w, and nothing of %v is intact at that moment: flotilla backup verify lists the damage, and the moments that do not depend on it", format.ErrDamaged, o.Scope)
	}
	if err != nil {
		c.close()
		return nil, err
	}
	return c, nil
}

// checkLoads reports if the source was in the middle of a load of keys in the scope. It refuses a
// state that the source itself kept from its clients.
func (c *contents) checkLoads(ctx context.Context, b *format.Backup, result *Result) error {
	loads, err := b.UnfinishedLoads(ctx, c.o.internalPrefix(), c.At)
	loads = slices.DeleteFunc(loads, func(l format.Loading) bool { return c.hadEnded(ctx, b, l) })
	for _, l := range loads {
		if l.Closed && !c.o.Salvage {
			return fmt.Errorf("the prefix %s was half restored at that moment: choose a later one, or the one before with --at %d, or add --salvage to take it as it was", humanize.Key(l.Prefix), uint64(loads[0].Began))
		}
	}
	if len(loads) > 0 {
		result.Incomplete = true
		result.warnf("a restore or a bulk import was unfinished at that moment, so it has loaded only some keys: repeat it afterwards, or restore an earlier moment with --at %d", uint64(loads[0].Began))
	}
	return err
}

// hadEnded reports whether the log shows that a load wrote nothing to the scope after the moment.
// An agent notices the end late, especially if it runs on a schedule.
func (c *contents) hadEnded(ctx context.Context, b *format.Backup, l format.Loading) bool {
	span := c.o.span()
	if len(l.Prefix) > 0 {
		span = span.Intersect(format.Span{Start: l.Prefix, End: kv.PrefixEnd(l.Prefix)})
	}
	if l.Ended == history.Latest {
		return false
	}
	end, err := history.Locate(ctx, b.WithTimeline(c.Timeline), l.Ended)
	if err != nil {
		return false
	}
	o := history.Options{Spans: []format.Span{span}, TempDir: c.o.TempDir}
	changes, err := end.Changes(ctx, c.At, o)
	written := errors.New("written")
	return err == nil && rows.Each(changes, func(rows.Row) error { return written }) == nil
}

// close releases the temporary files. They have no names, so an error leaves nothing behind.
func (c *contents) close() { _, _, _ = c.attached.Close(), c.bySession.Close(), c.Close() }

func (c *contents) read(ctx context.Context, result *Result) error {
	if c.o.Keyspace != "" {
		return c.readKeyspaces(ctx, result)
	}
	span := prefixSpan(kv.SessionPrefix)
	if c.o.Everything() {
		span.Start = []byte{kv.SystemPrefix}
	}
	read := c.Rows
	if c.o.Undelete {
		if err := c.ReadLater(ctx); err != nil {
			return fmt.Errorf("%w; --undelete needs the log after that moment, but --replace and --as do not", err)
		}
		read = c.Later // a key's last value may have been attached at any time
	}
	if err := rows.Each(read(ctx, span), c.addSystemRow); err != nil {
		return err
	}
	if !c.o.Everything() {
		return c.measurePrefix(ctx, result)
	}
	system := prefixSpan(kv.SystemPrefix)
	if slices.ContainsFunc(c.Missing(), system.Overlaps) || c.lost(system) {
		result.warnf("the backup may lack the users and the placement rules, and the quotas: check them with flotilla access ls, flotilla placement rules get and flotilla usage")
	}
	// The manifest is precise enough here, and saves decoding everything twice.
	_, c.keyBytes = c.Size(c.o.userSpan())
	c.splitKeys = c.SplitKeys(c.o.userSpan(), splitBytes)
	return c.readKeyspaces(ctx, result)
}

// addSystemRow takes what a restore needs from a row of the system range. The other rows describe
// the source's nodes and backups, and must never reach another cluster.
func (c *contents) addSystemRow(row rows.Row) error {
	var into proto.Message
	switch string(row.Key) {
	case meta.RulesKey:
		c.rules = &metapb.RuleSet{}
		into = c.rules
	case meta.QuotasKey:
		c.quotas = &metapb.QuotaSet{}
		into = c.quotas
	case meta.AccessKey:
		c.access, c.accessVersion = &metapb.AccessList{}, row.Timestamp
		into = c.access
	default:
		if _, key, ok := kv.CutSessionKey(row.Key); ok && len(key) == 0 && !row.Deleted {
			return c.bySession.Add(row)
		}
		return c.attached.Add(row)
	}
	if err := proto.Unmarshal(row.Value, into); err != nil {
		return fmt.Errorf("%w: its row %q cannot be decoded; choose another moment, or restore a prefix or a keyspace", format.ErrDamaged, row.Key)
	}
	return nil
}

// measurePrefix reads the keys once. A prefix may be much smaller than the parts that hold it, and
// renaming may make a key too long.
func (c *contents) measurePrefix(ctx context.Context, result *Result) error {
	var counted Result
	var sampler bulk.SplitSampler
	err := rows.Each(c.userKeys(ctx, &counted, false), func(row rows.Row) error {
		if len(row.Key)-1 > kv.MaxKeyBytes {
			return invalidf("with --as, a key would have %d bytes, and the limit is %d: choose a shorter prefix", len(row.Key)-1, kv.MaxKeyBytes)
		}
		if sampler.Add(row.Key, len(row.Value)); counted.Keys%progressRows == 0 {
			c.o.report(Progress{Step: "reading the backup", Done: counted.Bytes})
		}
		return nil
	})
	c.keyBytes, c.splitKeys = counted.Bytes, sampler.Keys()
	if err != nil || counted.Keys > 0 {
		return err
	}
	if c.o.Undelete {
		if result.Resumed { // the interrupted run has written them all
			return nil
		}
		return ops.Errorf(client.ErrNotFound, "no key with the %v was deleted after %s and is still absent: flotilla backup history --prefix lists the deletions", c.o.Scope, FormatTime(c.At))
	}
	text := fmt.Sprintf("the backup has no keys with the %v as of %s", Scope{Prefix: c.o.Prefix}, FormatTime(c.At))
	if counted.LeftOut > 0 {
		text += ", except for some that were attached to sessions"
	}
	// Only a rollback may empty its destination. With another name, the prefix is probably a typo.
	if !c.o.Replace || c.o.Destination().Prefix != c.o.Prefix {
		return ops.Errorf(client.ErrNotFound, "%s: check the prefix, or choose an earlier moment with --at", text)
	}
	result.warnf("%s", text)
	return nil
}

func (c *contents) readKeyspaces(ctx context.Context, result *Result) (err error) {
	missing := c.Missing()
	if c.o.Keyspace != "" && slices.ContainsFunc(missing, c.o.span().Overlaps) {
		return fmt.Errorf("%w: it was exported from a damaged store, in which part of keyspace %s was unreadable; export another node's store", history.ErrIncomplete, c.o.Keyspace)
	}
	all := c.keyspaceRows(ctx, func(name []byte) {
		result.warnf("the backup has only part of keyspace %q, which is skipped", name)
	})
	c.configs = map[string]*keyspaceConfig{}
	c.keyspaces, err = keyspaces.ListRows(configReader{all, c.configs})
	if err = errors.Join(err, all.Close()); err != nil {
		return err
	}
	for _, k := range c.keyspaces {
		if c.lost(Scope{Keyspace: k.Name}.span()) {
			result.warnf("keyspace %s may be incomplete: check its authentication, users and settings before clients connect; a key whose lease is missing never expires", k.Name)
		}
	}
	if c.o.Everything() {
		for _, k := range c.keyspaces {
			if k.Loading {
				result.Incomplete = true
				result.warnf("keyspace %s was being imported or restored at that moment, and is skipped: restore it with --keyspace and another --at", k.Name)
			}
		}
		return nil
	}
	k, found := find(c.keyspaces, c.o.Keyspace)
	switch {
	case !found || k.Removed:
		return ops.Errorf(client.ErrNotFound, "the backup has no keyspace %s as of %s: check the name, or choose another moment with --at", c.o.Keyspace, FormatTime(c.At))
	case k.Loading:
		return k.Check()
	case k.Keys == 0 && c.o.Destination().Keyspace != c.o.Keyspace:
		return ops.Errorf(client.ErrNotFound, "the backup has no keys in keyspace %s as of %s: check the name, or choose another moment with --at", c.o.Keyspace, FormatTime(c.At))
	}
	if err := keyspaces.CheckRevision(c.o.Revision, k.Revision); err != nil {
		return invalidf("%v", err)
	}
	return nil
}

// keyspaceRows returns the rows of the scope's keyspaces. It passes the name of a keyspace that
// overlaps a missing span to skip, and omits its rows.
func (c *contents) keyspaceRows(ctx context.Context, skip func(name []byte)) rows.Iterator {
	var all rows.Iterator = &salvagedHeads{Iterator: c.Rows(ctx, c.o.keyspaceSpan()), contents: c}
	if c.replacesAuth {
		all = &replacedAuth{Iterator: all, configs: c.configs}
	}
	return &wholeKeyspaces{Iterator: all, missing: c.Missing(), skip: skip}
}

type wholeKeyspaces struct {
	rows.Iterator
	missing []format.Span
	skip    func(name []byte)
	head    []byte // of the current keyspace
	partial bool
}

// Next implements rows.Iterator.
func (w *wholeKeyspaces) Next() (rows.Row, error) {
	for {
		row, err := w.Iterator.Next()
		head, _, ok := kv.CutKeyspaceKey(row.Key)
		if err != nil || !ok {
			return row, err
		}
		if !bytes.Equal(head, w.head) {
			w.head = append(w.head[:0], head...)
			if w.partial = slices.ContainsFunc(w.missing, prefixSpan(head...).Overlaps); w.partial {
				w.skip(head[1 : len(head)-1])
			}
		}
		if !w.partial {
			return row, nil
		}
	}
}

// find looks up a keyspace in a sorted list.
func find(list []keyspaces.Info, name string) (keyspaces.Info, bool) {
	i, found := slices.BinarySearchFunc(list, name, func(k keyspaces.Info, name string) int {
		return strings.Compare(k.Name, name)
	})
	if !found {
		return keyspaces.Info{}, false
	}
	return list[i], true
}

// usableKeyspaces returns the number and the size of the keyspaces that can be restored.
func (c *contents) usableKeyspaces() (count, size int64) {
	for _, k := range c.keyspaces {
		if k.Check() == nil {
			count, size = count+1, size+k.Bytes
		}
	}
	return count, size
}

func (c *contents) totalBytes() int64 {
	_, size := c.usableKeyspaces()
	return c.keyBytes + size
}

// userKeys returns the native keys under their names in the destination, and counts them in result.
// Keys that were attached to sessions are marked as deleted. With forSessions, they are also saved
// for writeSessions. Without it, the keys of locks are marked as deleted too.
func (c *contents) userKeys(ctx context.Context, result *Result, forSessions bool) rows.Iterator {
	read := c.Rows
	if c.o.Undelete {
		read = c.Deleted
	}
	keys := c.attached.Mark(ctx, read(ctx, c.o.userSpan()), func(id uint64, row rows.Row) error {
		if result.LeftOut++; forSessions {
			key := kv.AttachedKey(id, row.Key)
			return c.bySession.Add(rows.Row{Key: key, Value: row.Value, Marks: row.Marks})
		}
		return nil
	})
	u := &userKeys{Iterator: keys, contents: c, result: result, locks: forSessions}
	if c.o.As != "" {
		u.from, u.to = c.o.internalPrefix(), c.o.Destination().internalPrefix()
	}
	return u
}

// userKeys renames, converts and counts rows. Replacing a common prefix preserves their order.
type userKeys struct {
	rows.Iterator
	contents *contents
	result   *Result
	from, to []byte
	key      []byte
	locks    bool // the keys of locks are restored, which needs their sessions
}

// Next implements rows.Iterator.
func (u *userKeys) Next() (rows.Row, error) {
	row, err := u.Iterator.Next()
	if err != nil {
		return row, err
	}
	// Without its session nothing would ever delete such a key, even if its attachment is lost.
	if !u.locks && !row.Deleted && (row.Marks != 0 || kv.IsWaiterKey(row.Key)) {
		row = rows.Row{Key: row.Key, Timestamp: row.Timestamp, Deleted: true}
		u.result.LeftOut++
	}
	row.Expiry = u.contents.scale.expiry(row, u.contents.At)
	if u.to != nil {
		u.key = append(append(u.key[:0], u.to...), bytes.TrimPrefix(row.Key, u.from)...)
		row.Key = u.key
	}
	if !row.Deleted {
		u.result.Keys++
		u.result.Bytes += int64(len(row.Key) - 1 + len(row.Value))
	}
	return row, nil
}
