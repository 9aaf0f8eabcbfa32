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

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// A cluster with the same CA would accept the certificates that the backup's cluster has revoked,
// and give them their users' permissions. A leaked key stays leaked, so all revocations apply,
// whatever moment is restored. A failure is only a warning: a node that is down, or cannot write
// its revoked.pem, must not prevent a recovery.
//
// Keys that the destination's own nodes use are left out. The key of a node that does not respond
// is unknown. If a responding node's key is revoked, no key is added until all nodes respond.
// Otherwise all keys are added, and if the absent node's is among them, it needs a new certificate
// to rejoin.

// revocationsEvery limits how often a standby lists the revoked keys.
const revocationsEvery = 10 * time.Second

// revocations copies a backup's revoked keys to the nodes of a cluster.
type revocations struct {
	keys [][]byte
	// copied is the keys that all nodes have confirmed. Each request is audited, so it is
	// repeated only for a reason.
	copied  [][]byte
	triedAt time.Time
}

func (r *revocations) copy(ctx context.Context, c *cluster, b *format.Backup) (err error) {
	ctx, cancel := c.Limit(ctx)
	defer cancel()
	r.triedAt = time.Now()
	r.keys, err = b.RevokedKeys(ctx, r.keys)
	if len(r.keys) > 0 && !slices.EqualFunc(r.keys, r.copied, bytes.Equal) {
		reply, failed := ops.Call(ctx, c, adminpb.RevocationsClient.RevokedKeys,
			&adminpb.RevokedKeysRequest{Add: r.keys})
		if failures := reply.GetFailures(); len(failures) > 0 {
			failed = errors.New(strings.Join(failures, "; "))
		}
		if err = cmp.Or(failed, err); failed == nil {
			r.copied = r.keys
		}
	}
	if err != nil {
		return fmt.Errorf("revoked certificates may work in this cluster (%w): copy revoked.pem from the CA's directory to the --certs directory of every node", err)
	}
	return nil
}

// copyRevocations precedes a full restore's first write to another cluster.
func (r *run) copyRevocations(ctx context.Context, b *format.Backup) {
	if r.o.Everything() && !r.sameCluster {
		if err := new(revocations).copy(ctx, r.cluster, b); err != nil {
			r.result.warnf("%v", err)
		}
	}
}

// followRevocations precedes a batch, of which even an idle standby has one every minute.
func (s *standby) followRevocations(ctx context.Context) {
	if time.Since(s.revoked.triedAt) >= revocationsEvery {
		if err := s.revoked.copy(ctx, s.cluster, s.backup); err != nil && ctx.Err() == nil {
			s.log.Warn(err.Error())
		}
	}
}

// copyRevocations also reaches the nodes that have joined, or lost the file, since the last copy.
func (p *promotion) copyRevocations(ctx context.Context) {
	if p.backup != nil {
		if err := new(revocations).copy(ctx, p.cluster, p.backup); err != nil {
			p.warnf("%v", err)
		}
	}
}
