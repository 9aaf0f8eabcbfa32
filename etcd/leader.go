package etcd

import (
	"context"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// A client may ask for a leader of its watches: then it hears when this node is cut off from that,
// and goes to another one. Otherwise it would just see no changes.

const (
	// leaderless is for how long nobody may answer. A lost leader is replaced much sooner.
	leaderless = 5 * time.Second
	// looks is how often it is looked in that time.
	looks = 3
)

func requiresLeader(ctx context.Context) bool {
	md, _ := metadata.FromIncomingContext(ctx)
	v := md.Get(rpctypes.MetadataRequireLeaderKey)
	return len(v) > 0 && v[0] == rpctypes.MetadataHasLeader
}

// answers says when each keyspace has answered last. One question is enough for all streams.
type answers struct {
	mu sync.Mutex
	at map[string]time.Time
}

func (a *answers) last(head []byte) time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.at[string(head)]
}

func (a *answers) note(head []byte, at time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.at == nil {
		a.at = map[string]time.Time{}
	}
	a.at[string(head)] = at
}

// awaitLoss returns an error when the keyspace has had no leader for some time, as seen from here,
// and nil when the stream ends.
func (ws *watches) awaitLoss() error {
	s, began := ws.s, time.Now()
	pause := s.leaderless / looks
	ticker := time.NewTicker(pause)
	defer ticker.Stop()
	for {
		select {
		case <-ws.ctx.Done():
			return nil
		case <-ticker.C:
		}
		last := s.answers.last(ws.head)
		if time.Since(last) < pause {
			continue
		}
		asked := time.Now()
		call, cancel := context.WithTimeout(ws.ctx, pause)
		_, err := s.askStatus(call, ws.head)
		cancel()
		switch status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
			if last.Before(began) {
				last = began
			}
			if time.Since(last) >= s.leaderless && ws.ctx.Err() == nil {
				return rpctypes.ErrGRPCNoLeader
			}
		default:
			s.answers.note(ws.head, asked)
		}
	}
}
