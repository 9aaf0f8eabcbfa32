package etcd

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"maps"
	"runtime"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
)

const (
	// maxHashCost bounds the bcrypt cost of a hash that came from a client or a snapshot. Each step
	// doubles the work, and this one takes about a second. etcd's default is 10.
	maxHashCost = 14
	// coresPerHash is the number of cores for each hash that a node computes at a time.
	coresPerHash = 4
	// Calls beyond these limits on waiting ones are rejected. A source is one client host in one
	// keyspace.
	maxWaitingHashes          = 4096
	maxWaitingHashesPerSource = 1024
	// A source may try loginBurst wrong passwords for a user, and then one per loginInterval.
	loginBurst    = 10
	loginInterval = time.Second
	// maxLoginRecords bounds both the failure counts and the remembered passwords. A random one is
	// evicted.
	maxLoginRecords = 1 << 14
)

// errWrongAgain is the result of a password that is already known to be wrong.
var errWrongAgain = errors.New("the same wrong password")

// Passwords hashes and checks passwords, within limits on CPU time and on failed logins. All ports
// of a node should share one.
type Passwords struct {
	cores *semaphore.Weighted
	key   []byte // for the digests in verified
	cost  int
	now   func() time.Time
	// auditRepeats limits the log of errWrongAgain, which the failure count does not limit.
	auditRepeats rate.Sometimes

	mu       sync.Mutex
	waiting  int
	sources  map[loginSource]*sourceQueue
	failures map[loginTarget]*rate.Limiter
	// verified records whether passwords are correct, by a keyed digest of the password and the
	// hash. clientv3 logs in for each new stream, and etcdctl for each command.
	verified map[[sha256.Size]byte]bool
}

type loginSource struct{ keyspace, host string }

type loginTarget struct {
	loginSource
	user string
}

// sourceQueue runs the calls of a source one at a time. Sources therefore take turns at the cores,
// and concurrent guesses cannot outrun the failure count.
type sourceQueue struct {
	turn    *semaphore.Weighted
	waiting int
}

// NewPasswords returns a Passwords that uses at most a quarter of the cores, or one.
func NewPasswords() *Passwords {
	return &Passwords{
		cores: semaphore.NewWeighted(int64(max(runtime.GOMAXPROCS(0)/coresPerHash, 1))),
		key:   rbac.NewSecret(), cost: bcrypt.DefaultCost, now: time.Now,
		sources: map[loginSource]*sourceQueue{}, failures: map[loginTarget]*rate.Limiter{},
		verified:     map[[sha256.Size]byte]bool{},
		auditRepeats: rate.Sometimes{Interval: loginInterval},
	}
}

// inTurn calls f when the earlier calls of a source have returned.
func (p *Passwords) inTurn(ctx context.Context, from loginSource, f func() error) error {
	p.mu.Lock()
	q := p.sources[from]
	if p.waiting >= maxWaitingHashes || q != nil && q.waiting >= maxWaitingHashesPerSource {
		p.mu.Unlock()
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	if q == nil {
		q = &sourceQueue{turn: semaphore.NewWeighted(1)}
		p.sources[from] = q
	}
	p.waiting++
	q.waiting++
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.waiting--
		if q.waiting--; q.waiting == 0 {
			delete(p.sources, from)
		}
	}()
	return holding(ctx, q.turn, f)
}

func holding(ctx context.Context, s *semaphore.Weighted, f func() error) error {
	if err := s.Acquire(ctx, 1); err != nil {
		return contextError(ctx, err)
	}
	defer s.Release(1)
	return f()
}

// hash returns the bcrypt hash of a password.
func (p *Passwords) hash(
	ctx context.Context, from loginSource, password string,
) (hash []byte, err error) {
	err = p.inTurn(ctx, from, func() error {
		return holding(ctx, p.cores, func() (err error) {
			if hash, err = bcrypt.GenerateFromPassword([]byte(password), p.cost); err != nil {
				return status.Error(codes.Unknown, err.Error()) // too long; as in etcd
			}
			return nil
		})
	})
	return hash, err
}

// checkHashCost returns an error if a hash is too expensive to check.
func checkHashCost(hash []byte) error {
	if cost, err := bcrypt.Cost(hash); err == nil && cost > maxHashCost {
		return status.Errorf(codes.InvalidArgument, "etcdserver: the password hash has bcrypt cost %d, the limit is %d: set the password with \"etcdctl user passwd\"", cost, maxHashCost)
	}
	return nil
}

// check returns nil if a password matches a hash.
func (p *Passwords) check(
	ctx context.Context, target loginTarget, hash []byte, password string,
) error {
	if err := checkHashCost(hash); err != nil {
		return err
	}
	mac, hashSum := hmac.New(sha256.New, p.key), sha256.Sum256(hash)
	_, _ = mac.Write(append(hashSum[:], password...))
	digest := [sha256.Size]byte(mac.Sum(nil))
	return p.inTurn(ctx, target.loginSource, func() error {
		p.mu.Lock()
		failures := p.failures[target]
		correct, known := p.verified[digest]
		p.mu.Unlock()
		// A repetition is not a new guess, so it does not count. Otherwise one process with an old
		// password would lock out all others at its address.
		if known && !correct {
			return errWrongAgain
		}
		// The limit comes first. Otherwise a remembered password could be guessed at any rate.
		if failures != nil && failures.TokensAt(p.now()) < 1 {
			return rpctypes.ErrGRPCRequestTooManyRequests
		}
		if correct {
			return nil
		}
		return holding(ctx, p.cores, func() error {
			matches := bcrypt.CompareHashAndPassword(hash, []byte(password)) == nil
			if p.record(target, digest, matches); !matches {
				return rpctypes.ErrGRPCAuthFailed
			}
			return nil
		})
	})
}

// record remembers the result of a check, and counts a failure.
func (p *Passwords) record(target loginTarget, digest [sha256.Size]byte, correct bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	evictIfFull(p.verified, maxLoginRecords)
	if p.verified[digest] = correct; correct {
		return
	}
	failures := p.failures[target]
	if failures == nil {
		evictIfFull(p.failures, maxLoginRecords)
		failures = rate.NewLimiter(rate.Every(loginInterval), loginBurst)
		p.failures[target] = failures
	}
	failures.AllowN(p.now(), 1)
}

func evictIfFull[K comparable, V any](m map[K]V, limit int) {
	for key := range maps.Keys(m) {
		if len(m) < limit {
			return
		}
		delete(m, key)
	}
}
