package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// AllHistory is the value of Options.History that copies all history that the source has.
	AllHistory = math.MaxInt64
	// DefaultInterval is the default of Options.Interval.
	DefaultInterval = 2 * time.Second

	// readyRevisions can be applied and compared in about two seconds.
	readyRevisions = 10_000
	// Run gives up if, for maxOutage, every session has failed within healthySession.
	maxOutage      = 10 * time.Minute
	healthySession = time.Minute
	// retryDelay is the pause after a failure at every endpoint.
	retryDelay = time.Second
)

// ErrNotMigrating means that Abort found no migration.
var ErrNotMigrating = errors.New("the keyspace is not being migrated: \"flotilla etcd ls\" shows its state")

// Options configures a migration.
type Options struct {
	Name      string     // of the keyspace
	Endpoints []Endpoint // at least one
	// User and Password authenticate at the source, unless User is empty.
	User, Password string
	// History limits the revisions before a snapshot that are copied.
	History int64
	// Reload replaces what an earlier run has copied with a new snapshot.
	Reload bool
	// ReuseRevisions allows revisions that the keyspace had issued before it was deleted.
	ReuseRevisions bool
	// Cutover opens the keyspace for writes once no client has changed the source for QuietPeriod.
	Cutover     bool
	QuietPeriod time.Duration
	// Interval is the time between comparisons, and between polls of the source.
	Interval time.Duration
	// Timeout limits each request to the keyspace.
	Timeout time.Duration
	// Logf reports steps and retries. Progress is called about once in each Interval. Both are
	// required, and may be called concurrently.
	Logf     func(format string, args ...any)
	Progress func(Progress)
}

// Progress describes a keyspace that follows its source.
type Progress struct {
	Revision       int64 `json:"revision"`
	SourceRevision int64 `json:"source_revision"`
	Lag            int64 `json:"lag"` // in revisions
	// Verified is the revision up to which both sides were compared. It is 0 until the first full
	// comparison has finished.
	Verified int64 `json:"verified"`
	Ready    bool  `json:"ready"` // a cutover would have little left to apply and compare
}

// Result describes a finished migration.
type Result struct {
	Revision int64 // at which the keyspace was opened for writes
	Earlier  bool  // another run had made the cutover
	// UndecidedLeases counts the source's leases that a holder would not have renewed yet. It is
	// set only with Earlier.
	UndecidedLeases int
}

// migrator holds the state of one Run.
type migrator struct {
	Options
	c    *client.Client
	id   keyspace.Migration
	head []byte
	// started is set once the keyspace follows this process's ID, and opening once it may have
	// stopped doing so because of this process's cutover.
	started, opening bool
	mayBeOpen        bool // like opening, but not set by an attempt that the keyspace has refused

	// One goroutine at a time uses the remaining fields.
	record      *metapb.MigrationRecord // as stored in the keyspace
	scan        fullScan
	copied      sourceLeases // those whose TTL this process has copied
	authChecked time.Time

	applied  atomic.Int64        // the keyspace's revision
	applying *semaphore.Weighted // held to apply revisions, or to keep the keyspace at its revision
}

func newMigrator(c *client.Client, o Options) *migrator {
	o.Interval = cmp.Or(o.Interval, DefaultInterval)
	o.Timeout = cmp.Or(o.Timeout, keyspaces.DefaultTimeout)
	id := keyspace.Migration(rand.Int64N(math.MaxInt64) + 1)
	return &migrator{
		Options: o, c: c, id: id, head: kv.KeyspaceHead(o.Name), applying: semaphore.NewWeighted(1),
	}
}

// Run starts or resumes a migration, and fences any other process that runs it. It returns nil only
// if the keyspace has been cut over, and no client has changed the source since. Otherwise it
// continues until ctx ends, or fails with keyspace.ErrFenced when another process takes over.
func Run(ctx context.Context, c *client.Client, o Options) (Result, error) {
	m := newMigrator(c, o)
	var failingSince time.Time
	var first []error
	for i := 0; ; i++ {
		began := time.Now()
		result, err := m.session(ctx, m.Endpoints[i%len(m.Endpoints)])
		if result.Revision != 0 || ctx.Err() != nil {
			return result, err
		}
		if !m.retryable(err) {
			return result, m.explain(ctx, err)
		}
		if failingSince.IsZero() || time.Since(began) > healthySession {
			failingSince = time.Now()
		}
		endOfRound := (i+1)%len(m.Endpoints) == 0
		switch {
		case !m.started && endOfRound:
			return result, errors.Join(append(first, err)...)
		case !m.started:
			first = append(first, err)
			continue
		case time.Since(failingSince) > maxOutage:
			return result, fmt.Errorf("%w; giving up after %v: run this command again to resume", err, maxOutage)
		}
		m.Logf("retrying: %v", err)
		if endOfRound {
			if err := ctxtime.Sleep(ctx, retryDelay); err != nil {
				return result, err
			}
		}
	}
}

func (m *migrator) retryable(err error) bool {
	if e, ok := errors.AsType[sourceError](err); ok {
		return !e.denied() && (m.User != "" || !errors.Is(err, rpctypes.ErrGRPCUserEmpty))
	}
	return m.started && ops.Transient(err)
}

// explain returns keyspace.ErrFenced instead of err if the keyspace no longer follows this process.
// Queries carry no ID, so they may fail in other ways after a takeover or an abort.
func (m *migrator) explain(ctx context.Context, err error) error {
	if m.started {
		if s, statusErr := m.status(ctx); statusErr == nil && s.Id != int64(m.id) {
			return keyspace.ErrFenced
		}
	}
	return err
}

// session runs the migration against one member of the source.
func (m *migrator) session(ctx context.Context, e Endpoint) (Result, error) {
	source, err := connect(ctx, e, m.User, m.Password)
	if err != nil {
		return Result{}, err
	}
	defer source.close()
	s, err := m.status(ctx)
	if errors.Is(err, client.ErrNotFound) && !m.started {
		s, err = m.create(ctx)
	}
	if err != nil {
		return Result{}, err
	}
	sameSource := s.Record.GetSourceCluster() == source.cluster
	switch {
	case s.Id == 0 && s.Record.GetCutoverRevision() != 0 && (m.opening || !m.started):
		return m.afterCutover(ctx, source, s)
	case m.started && s.Id != int64(m.id):
		return Result{}, keyspace.ErrFenced
	case s.Id == 0 && s.Used && !s.Loading:
		return Result{}, fmt.Errorf("keyspace %s: %w: migrate into another keyspace, or delete them with \"flotilla etcd rm\"", m.Name, keyspaces.ErrNotEmpty)
	case s.Id != 0 && !sameSource:
		return Result{}, fmt.Errorf("%s belongs to etcd cluster %x, but keyspace %s follows cluster %x: correct --from, or start over after --abort",
			e.Address, source.cluster, m.Name, s.Record.GetSourceCluster())
	}
	if err := m.prepare(ctx, source, s); err != nil {
		return Result{}, err
	}
	if err := m.followAndMaintain(ctx, source); !errors.Is(err, errCutOver) {
		return Result{}, err
	}
	return m.checkCutover(ctx, source)
}

// afterCutover handles a keyspace that was cut over. It belongs to its clients even while it is
// empty, so nothing here may change it.
func (m *migrator) afterCutover(
	ctx context.Context, source *member, s *metapb.MigrationStatus,
) (Result, error) {
	switch m.record = s.Record; {
	case m.record.SourceCluster != source.cluster:
		return Result{}, fmt.Errorf("%s belongs to etcd cluster %x, but keyspace %s was cut over from cluster %x: correct --from, or delete the keyspace with \"flotilla etcd rm\"",
			source.address, source.cluster, m.Name, m.record.SourceCluster)
	case s.Loading:
		return Result{}, fmt.Errorf("keyspace %s was cut over, and a later import, restore or recovery of it is unfinished: finish that, or delete the keyspace with \"flotilla etcd rm\"", m.Name)
	case m.Reload:
		m.Logf("note  --reload has no effect after the cutover; to start over, delete the keyspace with \"flotilla etcd rm\"")
	}
	return m.checkCutover(ctx, source)
}

// create creates the keyspace. Its first revision is known only then.
func (m *migrator) create(ctx context.Context) (*metapb.MigrationStatus, error) {
	settings := &metapb.KeyspaceSettings{}
	r := &kv.Request{Verb: kv.VerbRun, Flags: kv.FlagCreate, Value: keyspace.Encode(settings)}
	if err := m.call(ctx, r, settings); err != nil {
		return nil, err
	}
	return m.status(ctx)
}

// prepare makes the keyspace follow this process, with the contents of some revision of the source.
func (m *migrator) prepare(ctx context.Context, source *member, s *metapb.MigrationStatus) error {
	if s.Id == 0 {
		m.record = &metapb.MigrationRecord{
			SourceCluster: source.cluster, FirstRevision: keyspace.FirstImportRevision(s.Revision),
		}
		return m.load(ctx, source)
	}
	if !m.started {
		// If the source is not the same after all, the running process must not be disturbed.
		if !s.Loading && !m.Reload {
			if err := m.checkSameHistory(ctx, source, s); err != nil {
				return err
			}
		}
		if _, err := m.run(ctx, m.id.TakeOver(source.cluster)); err != nil {
			return err
		}
		m.started = true
		m.Logf("continuing the unfinished migration of keyspace %s", m.Name)
		var err error
		if s, err = m.status(ctx); err != nil { // the predecessor may have got further
			return err
		}
	}
	if s.Id != int64(m.id) {
		return keyspace.ErrFenced
	}
	m.record = s.Record
	m.record.Baseline = nil // of a cutover that was interrupted
	if s.Loading || m.Reload {
		return m.load(ctx, source)
	}
	m.applied.Store(s.Revision)
	m.Logf("following %s from revision %d", source.address, s.Revision)
	return nil
}

func (m *migrator) followAndMaintain(ctx context.Context, source *member) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return m.follow(ctx, source) })
	group.Go(func() error { return m.monitor(ctx, source) })
	cutOver := false
	group.Go(func() error {
		if !m.Cutover {
			return m.maintain(ctx, source)
		}
		err := m.cutover(ctx, source)
		cutOver = errors.Is(err, errCutOver)
		return err
	})
	err := group.Wait()
	if cutOver { // another goroutine may have been the first to notice
		return errCutOver
	}
	return err
}

// monitor reports the lag. It also notices a failed member or a takeover while the watch is idle.
func (m *migrator) monitor(ctx context.Context, source *member) error {
	for {
		before := m.applied.Load()
		revision, err := source.revision(ctx)
		if err != nil {
			return err
		}
		s, err := m.status(ctx)
		switch {
		case err != nil:
			return err
		case s.Id == 0 && m.Cutover:
			// Probably this process's cutover, whose request must not be cancelled. If not, the
			// cutover fails by itself.
			return nil
		case s.Id != int64(m.id):
			return keyspace.ErrFenced
		case revision < before:
			return sourceBehind(revision, before)
		}
		revision, verified := max(revision, s.Revision), s.Record.GetVerified()
		m.Progress(Progress{
			Revision: s.Revision, SourceRevision: revision, Lag: revision - s.Revision,
			Verified: verified, Ready: verified != 0 && revision-verified <= readyRevisions,
		})
		if err := ctxtime.Sleep(ctx, m.Interval); err != nil {
			return err
		}
	}
}

// Abort ends a migration, and fences the process that runs it. The keyspace then rejects clients
// like one whose import has failed, so the caller should delete it.
func Abort(ctx context.Context, c *client.Client, name string) error {
	m := newMigrator(c, Options{Name: name})
	s, err := m.status(ctx)
	if err != nil {
		return err
	}
	switch {
	case s.Id == 0 && s.Loading:
		return fmt.Errorf("%w; if an earlier --abort was interrupted, finish it with \"flotilla etcd rm %s\"", ErrNotMigrating, name)
	case s.Id == 0:
		return ErrNotMigrating
	}
	request := keyspace.Migration(s.Id).Abort()
	return m.call(ctx, &kv.Request{Verb: kv.VerbRun, Flags: kv.FlagDelete, Value: request}, s)
}

func (m *migrator) status(ctx context.Context) (*metapb.MigrationStatus, error) {
	s := &metapb.MigrationStatus{}
	return s, m.call(ctx, &kv.Request{Verb: kv.VerbAsk, Value: keyspace.MigrationQuery()}, s)
}

// run sends one of the migration's procedures.
func (m *migrator) run(ctx context.Context, request []byte) (*metapb.MigrationStatus, error) {
	s := &metapb.MigrationStatus{}
	return s, m.call(ctx, &kv.Request{Verb: kv.VerbRun, Value: request}, s)
}

// query sends an etcd read request to the keyspace.
func (m *migrator) query(ctx context.Context, request, into proto.Message) error {
	return m.call(ctx, &kv.Request{Verb: kv.VerbAsk, Value: keyspace.Encode(request)}, into)
}

func (m *migrator) call(ctx context.Context, r *kv.Request, into proto.Message) error {
	ctx, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	r.Key = m.head
	_, err := keyspaces.Call(ctx, m.c, r, into)
	return err
}

// saveRecord stores m.record. If it fails, the next session reads the stored one.
func (m *migrator) saveRecord(ctx context.Context) error {
	_, err := m.run(ctx, m.id.Record(m.record))
	return err
}
