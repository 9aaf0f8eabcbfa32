package keyspaces

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// MaxRevision is the highest revision at which a keyspace may continue. It leaves room for more
	// revisions than a keyspace can ever issue.
	MaxRevision = 1 << 62
	// DefaultTimeout is the default of Options.Timeout.
	DefaultTimeout = time.Minute
)

// ErrNotEmpty means that the destination has keys or leases, and Options.Replace is not set.
var ErrNotEmpty = errors.New("the keyspace already has keys or leases")

// Options configures a load.
type Options struct {
	// Name is the destination. The default is the name in the source.
	Name string
	// Replace allows a destination with keys or leases, and writes only the difference. Set it also
	// to resume an interrupted load; without it, that load's rows are deleted and written again.
	Replace bool
	// DryRun only counts. The destination stays unchanged and keeps serving its clients.
	DryRun bool
	// SameCluster says that the source was saved from this cluster, which therefore knows how far
	// its revision has got since. That allows a shorter revision (model.Head.RevisionAfter).
	SameCluster bool
	// ShortRevisions says that the history that the source lacks has not used microseconds either;
	// see model.Head.Short. The destination's own revision may still require them.
	ShortRevisions bool
	// UnusedAt, if not 0, is a time until which the cluster has never had the destination's name,
	// and since which it has been offline. With ShortRevisions, the keyspace then does not start at
	// the microseconds that a restored cluster gives to new ones.
	UnusedAt hlc.Timestamp
	// NewLeaseIDs says that the source may lack its last writes; see model.LeaseMask.
	NewLeaseIDs bool
	// Revision, if not 0, is used instead of one derived from the cluster's clock. It must not be
	// below the source's revision. It is raised if the destination has already reached it.
	Revision int64
	// EndsWithDeletion says that Revision deleted keys. A load has no such events, so a watch from
	// that revision then gets a compaction error.
	EndsWithDeletion bool
	// KeepSettings keeps the destination's quota, retention and alarm. Otherwise the source's quota
	// and retention are set, and the alarm is cleared. It also keeps the destination's users and
	// roles if the source has none.
	KeepSettings bool
	// KeepAuth keeps the users and roles of a destination whose authentication is on.
	KeepAuth bool
	// Migration, if not 0, is the migration that the destination follows.
	Migration model.Migration
	// Timeout limits each request, not the whole load.
	Timeout time.Duration
	// Progress, if set, is called after each page with the totals so far, one call at a time.
	Progress func(Result)
	// Creations, if set, is held while the load creates its keyspace. A creation splits a range, so
	// those of concurrent loads would otherwise wait for each other until they time out.
	Creations *semaphore.Weighted
}

// Result describes what a load did, or would do.
type Result struct {
	Name string // of the destination
	// Keys, Leases and Bytes count the source, as in Info.
	Keys, Leases, Bytes int64
	// Written and Unchanged add up to Keys. Deleted counts the keys that only the destination had.
	Written, Unchanged, Deleted int64
	// Revision is the revision at which the keyspace continues. It is 0 in a dry run.
	Revision int64
}

// State describes a keyspace in a cluster.
type State struct {
	Exists bool // false if the keyspace was never used, or was deleted
	// Used is set if the keyspace has keys or leases, and Loading if a load is running or has been
	// interrupted. At most one of them is set.
	Used, Loading bool
	Revision      int64
}

// Stat describes a keyspace without creating or changing it.
func Stat(ctx context.Context, c *client.Client, name string) (State, error) {
	if err := kv.CheckKeyspaceName(name); err != nil {
		return State{}, err
	}
	return (&loader{c: c, head: kv.KeyspaceHead(name)}).stat(ctx)
}

// Load makes a keyspace equal to a source: its keys with their revisions, its leases with their
// whole TTL, its users and roles, and its settings. It does not close the source. The package
// comment describes what clients see meanwhile.
func Load(ctx context.Context, c *client.Client, source rows.Iterator, o Options) (Result, error) {
	r, err := openSource(source)
	if err != nil {
		return Result{}, err
	}
	o.Name = cmp.Or(o.Name, r.info.Name)
	if o.NewLeaseIDs {
		r.source = &maskedSource{Iterator: source, leaseIDs: newLeaseIDs(r.head)}
	}
	return load(ctx, c, r, o)
}

// Clear is like Load with a source that has no keys, leases or settings. Unless
// Options.KeepSettings is set, the keyspace then counts as deleted until a client writes to it.
func Clear(ctx context.Context, c *client.Client, o Options) (Result, error) {
	r := &reader{source: noRows{}, info: Info{Name: o.Name, Revision: 1, Removed: true}}
	return load(ctx, c, r, o)
}

// CheckRevision returns an error unless revision is valid as Options.Revision for a source at the
// revision current.
func CheckRevision(revision, current int64) error {
	switch {
	case revision > MaxRevision:
		return fmt.Errorf("revision %d is too high: choose one up to %d", revision, int64(MaxRevision))
	case revision != 0 && revision < current:
		return fmt.Errorf("revision %d is too low, because the data is at revision %d: choose a higher one", revision, current)
	}
	return nil
}

// loader holds the state of one load.
type loader struct {
	c    *client.Client
	head []byte
	o    Options
	id   uint64
	// merges is set if pages are compared with existing rows, and not just added.
	merges bool

	mu     sync.Mutex
	result Result
}

func load(ctx context.Context, c *client.Client, r *reader, o Options) (Result, error) {
	err := cmp.Or(kv.CheckKeyspaceName(o.Name), CheckRevision(o.Revision, r.info.Revision))
	if err != nil {
		return Result{}, err
	}
	l := &loader{c: c, head: kv.KeyspaceHead(o.Name), o: o, result: Result{Name: o.Name}}
	l.id = model.ImportID(rand.Uint64())
	r.state.Short = o.ShortRevisions
	if err := l.begin(ctx, &r.state); err != nil {
		return l.result, err
	}
	err = l.sendPages(ctx, r)
	if o.DryRun {
		return l.result, err
	}
	if err == nil {
		err = l.finish(ctx, r)
	}
	if err != nil {
		return l.result, fmt.Errorf("%w; keyspace %s may reject its clients until you run the command again", err, o.Name)
	}
	if r.info.Removed && !o.KeepSettings {
		// This must follow the last step, because any write recreates a deleted keyspace.
		err = l.run(ctx, &metapb.KeyspaceSettings{Removed: true}, &metapb.KeyspaceSettings{})
	}
	return l.result, err
}

// begin blocks the destination, and decides how pages are applied.
func (l *loader) begin(ctx context.Context, source *model.Head) error {
	s, err := l.stat(ctx)
	if err != nil {
		return err
	}
	if !s.Used && !(s.Loading && l.o.Replace) {
		if l.o.DryRun {
			return nil
		}
		if turn := l.o.Creations; turn != nil && !s.Exists {
			if err := turn.Acquire(ctx, 1); err != nil {
				return err
			}
			defer turn.Release(1)
		}
		if source.Short && l.o.UnusedAt != 0 {
			// No client has seen the revision that this replaces.
			head := model.Head{Revision: source.UnusedRevision(l.o.UnusedAt), Loading: l.id}
			_, err := l.call(ctx, kv.VerbRun, model.MirrorHead(head), &pb.ResponseHeader{})
			return err
		}
		// The leader checks again, because a client may have written in the meantime.
		err := l.run(ctx, model.BeginImport(l.id), &pb.RangeResponse{})
		if !errors.Is(err, model.ErrNotEmpty) {
			return err
		}
	}
	if !l.o.Replace {
		return fmt.Errorf("keyspace %s: %w", l.o.Name, ErrNotEmpty)
	}
	if l.merges = true; l.o.DryRun {
		return nil
	}
	_, err = l.call(ctx, kv.VerbRun, model.BeginReplace(l.id), &metapb.KeyspaceSettings{})
	return err
}

func (l *loader) stat(ctx context.Context) (State, error) {
	settings := &metapb.KeyspaceSettings{}
	_, err := l.call(ctx, kv.VerbAsk, model.SettingsQuery(), settings)
	if errors.Is(err, client.ErrNotFound) {
		return State{}, nil
	}
	s := State{
		Exists: !settings.GetRemoved(), Loading: settings.GetLoading(),
		Revision: settings.GetRevision(),
	}
	if err != nil || s.Loading {
		return s, err
	}
	keys := &pb.RangeResponse{}
	first := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: -1, KeysOnly: true}
	_, err = l.call(ctx, kv.VerbAsk, model.Encode(first), keys)
	if s.Used = len(keys.GetKvs()) > 0; err != nil || s.Used {
		return s, err
	}
	leases := &pb.LeaseLeasesResponse{}
	_, err = l.call(ctx, kv.VerbAsk, model.Encode(&pb.LeaseLeasesRequest{}), leases)
	s.Used = len(leases.GetLeases()) > 0
	return s, err
}

// finish applies the settings, raises the revision and admits clients.
func (l *loader) finish(ctx context.Context, r *reader) error {
	if err := l.replaceAuth(ctx, &r.auth); err != nil {
		return err
	}
	if !l.o.KeepSettings {
		settings := &metapb.KeyspaceSettings{
			QuotaBytes: &r.info.Quota, KeepSeconds: &r.info.Retention,
			KeepRevisions: &r.info.KeepRevisions, MaxTxnOps: &r.info.MaxTxnOps,
			MaxRequestBytes: &r.info.MaxRequestBytes,
		}
		if err := l.run(ctx, settings, &metapb.KeyspaceSettings{}); err != nil {
			return err
		}
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}
		if err := l.run(ctx, disarm, &pb.AlarmResponse{}); err != nil {
			return err
		}
	}
	revision, err := l.chooseRevision(ctx, r)
	if err != nil {
		return err
	}
	request, done := model.FinishImport(l.id, revision), &pb.RangeResponse{}
	if l.o.EndsWithDeletion {
		model.MarkDeletion(request)
	}
	err = l.run(ctx, request, done)
	l.result.Revision = done.GetHeader().GetRevision()
	return err
}

// chooseRevision returns a revision above all that the source's clients may have seen. The leader
// raises it above those of the destination.
func (l *loader) chooseRevision(ctx context.Context, r *reader) (int64, error) {
	if l.o.Revision != 0 {
		return l.o.Revision, nil
	}
	// Use the cluster's clock, which the nodes check against each other, and not this host's.
	current := &metapb.KeyspaceSettings{}
	now, err := l.call(ctx, kv.VerbAsk, model.SettingsQuery(), current)
	if err != nil {
		return 0, err
	}
	// Within a cluster, the revision of a name never falls, even across a removal or a recovery.
	known := l.o.SameCluster
	if known && r.info.Name != l.o.Name {
		original := &loader{c: l.c, head: r.head, o: l.o}
		_, err := original.call(ctx, kv.VerbAsk, model.SettingsQuery(), current)
		known = err == nil // a copy must also work if the original is gone or unavailable
	}
	if !known {
		return r.state.UnusedRevision(now), nil
	}
	return r.state.RevisionAfter(current.GetRevision(), now), nil
}

// replaceAuth gives the destination the source's users and roles. It sends no change unless one is
// needed.
func (l *loader) replaceAuth(ctx context.Context, source *rbac.State) error {
	if source.Empty() && l.o.KeepSettings {
		return nil
	}
	if source.Empty() || l.o.KeepAuth {
		ctx, cancel := context.WithTimeout(ctx, cmp.Or(l.o.Timeout, DefaultTimeout))
		defer cancel()
		now, err := Auth(ctx, l.c, l.head)
		if err != nil || now.Empty() && source.Empty() || now.Enabled && l.o.KeepAuth {
			return err
		}
	}
	_, err := l.call(ctx, kv.VerbRun, model.ReplaceAuth(source), &pb.ResponseHeader{})
	return err
}

func (l *loader) run(ctx context.Context, request, into proto.Message) error {
	_, err := l.call(ctx, kv.VerbRun, model.Encode(request), into)
	return err
}

func (l *loader) call(
	ctx context.Context, verb kv.Verb, request []byte, into proto.Message,
) (hlc.Timestamp, error) {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(l.o.Timeout, DefaultTimeout))
	defer cancel()
	r := &kv.Request{Verb: verb, Key: l.head, Value: request}
	if verb == kv.VerbRun {
		r.Flags = kv.FlagCreate
		if l.o.Migration != 0 {
			r.Value = l.o.Migration.Wrap(request)
		}
	}
	return Call(ctx, l.c, r, into)
}
