package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
	"github.com/flotilla-kv/flotilla/store"
)

const (
	// minInterval is the minimum time between two repairs of one directory. A disk that corrupts
	// data more often needs to be replaced.
	minInterval = 24 * time.Hour
	// AskEvery is the pause between two requests.
	AskEvery = time.Second
	// A node that has stopped serving for its repair resumes if it gets no grant within
	// grantTimeout, or if no driver answers for driverTimeout: the cluster may need its votes.
	grantTimeout  = 30 * time.Second
	driverTimeout = 5 * time.Second
)

// Short names for decisions.
const (
	noDriver   = repairpb.Decision_DECISION_NO_DRIVER
	pending    = repairpb.Decision_DECISION_PENDING
	unsafe     = repairpb.Decision_DECISION_UNSAFE
	impossible = repairpb.Decision_DECISION_IMPOSSIBLE
	safe       = repairpb.Decision_DECISION_SAFE
	granted    = repairpb.Decision_DECISION_GRANTED
)

// Config describes the damaged node.
type Config struct {
	Dir     store.Directory
	Address string   // at which other nodes reach it
	Join    []string // addresses to ask besides the recorded ones
	// Cluster and Node, if not 0, are the IDs that the directory must belong to.
	Cluster      uint64
	Node         ids.NodeID
	ReserveBytes int64
	Newest       version.Cluster
	StoreKeyID   string // empty for a plain store
	Dial         func(addr string) (*grpc.ClientConn, error)
	Now          func() time.Time
	Sleep        func(context.Context, time.Duration)
}

// ErrAlone means that the directory knows of no other node, so there is nothing to repair it from.
var ErrAlone = errors.New("no other node is known")

// Attempt is one attempt to repair a directory.
type Attempt struct {
	cfg    Config
	record Record // of the last repair, with this attempt's members and cause
}

// NewAttempt checks the node's own conditions for a repair. It changes nothing. cause describes the
// damage. The error says why a repair is impossible.
func NewAttempt(cfg Config, cause string) (*Attempt, error) {
	m := loadMembers(cfg.Dir, cfg.Newest)
	if m.Peers != nil && len(m.Peers) == 0 {
		return nil, ErrAlone // whatever runs at the addresses in Join has none of its data
	}
	m.Peers = slices.DeleteFunc(slices.Concat(m.Peers, cfg.Join), func(addr string) bool {
		return addr == cfg.Address
	})
	slices.Sort(m.Peers)
	if m.Peers = slices.Compact(m.Peers); m.Cluster == 0 || len(m.Peers) == 0 {
		return nil, ErrAlone
	}
	r, err := Load(cfg.Dir)
	if err != nil {
		return nil, err
	}
	if r.Cluster != m.Cluster {
		r.Replaced = nil
	}
	if cfg.Cluster != 0 && cfg.Cluster != m.Cluster ||
		cfg.Node != 0 && cfg.Node != m.Node && !slices.Contains(r.Replaced, cfg.Node) {
		return nil, fmt.Errorf("the directory belongs to %v of cluster %016x, which --node or --cluster contradicts", m.Node, m.Cluster)
	}
	r.Members, r.Cause, r.StoreKeyID = m, cause, cfg.StoreKeyID
	a := &Attempt{cfg, r}
	return a, a.checkLimits()
}

func (a *Attempt) checkLimits() error {
	// The absolute value keeps a wrong clock from blocking repairs for long.
	if last := a.record.Granted; a.cfg.Now().Sub(last).Abs() < minInterval {
		return fmt.Errorf("the limit is one repair a day, and the last one was at %s: check the disk", last.UTC().Format(time.RFC3339))
	}
	return a.cfg.Dir.CheckSetAside(a.cfg.ReserveBytes)
}

// Members returns the identity of the damaged node.
func (a *Attempt) Members() Members { return a.record.Members }

// Check asks whether a node that still serves may be replaced, and changes nothing. It returns the
// reason why not, or "".
func (a *Attempt) Check(ctx context.Context) (obstacle string) {
	reply := a.ask(ctx, false, "")
	if d := reply.GetDecision(); d == safe || d == granted {
		return ""
	}
	return reply.GetReason()
}

// ErrRefused means that the repair did not take place, and that the store's files are unchanged.
var ErrRefused = errors.New("self-repair is not possible")

// Run waits until the driver grants the repair, and then sets the store's files aside. The store
// must be closed. waiting receives the reason after each refusal.
//
// If canServe is set, the store can be opened again, so Run gives up rather than wait for long. The
// error wraps ErrRefused if it gives up, or if the repair is impossible.
func (a *Attempt) Run(ctx context.Context, canServe bool, waiting func(string)) error {
	lock, err := a.cfg.Dir.Lock()
	if err != nil {
		return fmt.Errorf("%w: %w", ErrRefused, err)
	}
	defer lock.Close()
	// Another process may have used the directory between the store's close and the lock.
	if m := loadMembers(a.cfg.Dir, a.cfg.Newest); m.Store != a.record.Store ||
		m.Nonce != a.record.Nonce {
		return fmt.Errorf("%w: another process has used the directory", ErrRefused)
	}
	if err := a.awaitGrant(ctx, canServe, waiting); err != nil {
		return err
	}
	r := &a.record
	r.Granted, r.Replaced = a.cfg.Now().UTC().Truncate(time.Second), append(r.Replaced, r.Node)
	r.SetAside = r.setAsideName()
	if err := r.advance(a.cfg.Dir, stageGranted); err != nil {
		return err
	}
	return r.move(a.cfg.Dir)
}

// SetAside returns the directory to which Run has moved the files.
func (a *Attempt) SetAside() string {
	return a.cfg.Dir.FS.PathJoin(a.cfg.Dir.Path, store.DamagedDir, a.record.SetAside)
}

func (a *Attempt) awaitGrant(ctx context.Context, canServe bool, waiting func(string)) error {
	began := a.cfg.Now()
	answered, commit, reason := began, false, "asking the placement driver"
	for ctx.Err() == nil {
		reply := a.ask(ctx, commit, Problem(a.record.Cause, reason))
		d, now := reply.GetDecision(), a.cfg.Now()
		if d != noDriver {
			answered = now
		}
		switch {
		case d == granted:
			return nil
		case d == safe && !commit:
			// This write also shows that the directory is writable, before the node loses its ID.
			err := a.checkLimits()
			if err == nil {
				err = a.record.advance(a.cfg.Dir, stageAsked)
			}
			if err != nil {
				return fmt.Errorf("%w: %w", ErrRefused, err)
			}
			commit = true
			continue
		case ctx.Err() != nil:
			continue
		case d == impossible, canServe &&
			(d == unsafe || now.Sub(began) > grantTimeout || now.Sub(answered) > driverTimeout):
			return fmt.Errorf("%w: %s", ErrRefused, reply.GetReason())
		case d == unsafe:
			commit = false // this may take long, so check the limits again afterwards
		}
		reason = reply.GetReason()
		waiting(reason)
		a.cfg.Sleep(ctx, AskEvery)
	}
	return ctx.Err()
}

// Problem describes a waiting node. The text follows the node's name.
func Problem(cause, reason string) string {
	return fmt.Sprintf("is damaged (%s) and is waiting to repair itself: %s", cause, reason)
}
