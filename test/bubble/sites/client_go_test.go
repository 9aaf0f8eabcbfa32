package sites

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// goClient opens a new client only when the old one reports that its cluster was replaced.
type goClient struct {
	ledger  *ledger
	host    *bubble.Host
	current atomic.Pointer[client.Client]

	session *client.Session
	owner   *client.Client // of the session
	epoch   epoch          // of the session
}

func (g *goClient) use(ctx context.Context, f func(*client.Client) error) (err error) {
	c := g.current.Load()
	if c == nil {
		if c, err = g.host.Connect(ctx, bubble.Name); err != nil {
			return err
		}
		if !g.current.CompareAndSwap(nil, c) {
			return errors.Join(client.ErrClosed, c.Close())
		}
	}
	if err = f(c); errors.Is(err, client.ErrClusterReplaced) && g.current.CompareAndSwap(c, nil) {
		_ = c.Close()
	}
	return err
}

func (g *goClient) close() {
	if c := g.current.Load(); c != nil {
		_ = c.Close()
	}
}

func (g *goClient) extend(ctx context.Context, link string, pause func()) (e epoch, err error) {
	err = g.use(ctx, func(c *client.Client) error {
		e = g.ledger.epochOf(c.ClusterID())
		return c.Txn(ctx, func(tx *client.Tx) error {
			head, err := tx.Get([]byte(headKey))
			pause()
			tx.Put([]byte(link), head.Value)
			tx.Put([]byte(headKey), []byte(link))
			return err
		})
	})
	return e, err
}

func (g *goClient) head(ctx context.Context) (link string, at position, err error) {
	err = g.use(ctx, func(c *client.Client) error {
		var snapshot client.Version
		opts := []client.ScanOption{client.ReportSnapshot(&snapshot), client.ReportPosition(&at.opaque)}
		for row, err := range c.ScanPrefix(ctx, []byte(headKey), opts...) {
			if err != nil {
				return err
			}
			link = string(row.Value)
		}
		at.version = uint64(snapshot)
		return nil
	})
	return link, at, err
}

func (g *goClient) watch(ctx context.Context, at *position, added func(link, previous string)) error {
	return g.use(ctx, func(c *client.Client) error {
		for b, err := range c.WatchPrefix(ctx, []byte(linkPrefix), client.After(at.opaque)) {
			if errors.Is(err, client.ErrTooOld) {
				return errStartOver
			} else if err != nil {
				return err
			}
			for _, e := range b.Events {
				added(string(e.Key), string(e.Value))
			}
			at.version, at.opaque = uint64(b.Version), b.Position
		}
		return nil
	})
}

func (g *goClient) openSession(ctx context.Context, ttl time.Duration) error {
	return g.use(ctx, func(c *client.Client) (err error) {
		g.session, err = c.NewSession(ctx, ttl)
		g.owner, g.epoch = c, g.ledger.epochOf(c.ClusterID())
		return err
	})
}

// renew only reports, because the client sends the keep-alives.
func (g *goClient) renew(context.Context) (claim, error) {
	if g.session.Err() != nil {
		return claim{}, errSessionEnded
	}
	return claim{g.epoch, g.session.Deadline()}, nil
}

func (g *goClient) acquire(ctx context.Context, key, value string) error {
	return g.owner.Txn(ctx, func(tx *client.Tx) error {
		switch _, err := tx.Get([]byte(key)); {
		case err == nil:
			return errTaken
		case !errors.Is(err, client.ErrNotFound):
			return err
		}
		return tx.PutDuring(g.session, []byte(key), []byte(value))
	})
}

func (g *goClient) release(ctx context.Context, key, value string) error {
	_, err := g.owner.Atomic(ctx, []client.Op{client.DeleteOp([]byte(key), client.IfValue([]byte(value)))})
	if errors.Is(err, client.ErrConflict) {
		return errTaken
	}
	return err
}
