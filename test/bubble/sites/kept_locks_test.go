package sites

import (
	"errors"
	"fmt"
	"time"
)

// keptTTL outlasts any switch. The applications' sessions may rightly expire during a slow one.
const keptTTL = time.Hour

// heldLocks are a session and an etcd lease, each with a lock.
type heldLocks struct {
	key            string
	session, lease uint64
}

// connect returns clients of the primary that own the locks.
func (r *run) connect(h heldLocks) (*apiClient, *etcdClient) {
	host, node := r.primary.Tools, r.primary.IPs()[0]
	return &apiClient{ledger: r.ledger, host: host, kv: host.API(node), session: h.session},
		&etcdClient{ledger: r.ledger, host: host, Etcd: host.Etcd(node, keyspace), lease: int64(h.lease)}
}

func (r *run) takeLocks() heldLocks {
	h := heldLocks{key: fmt.Sprint("kept-lock", r.switches)}
	api, etcd := r.connect(h)
	for _, p := range []protocol{api, etcd} {
		r.must("open a session", p.openSession(r.ctx, keptTTL))
		r.must("take a lock", p.acquire(r.ctx, h.key, "held"))
	}
	h.session, h.lease = api.session, uint64(etcd.lease)
	return h
}

// verifyKept checks that the owners of the locks can renew and release them at the new primary.
func (r *run) verifyKept(h heldLocks) {
	api, etcd := r.connect(h)
	for _, p := range []protocol{api, etcd} {
		_, err := p.renew(r.ctx)
		if err = errors.Join(err, p.release(r.ctx, h.key, "held")); err != nil {
			r.fatalf(checkLocks, "after a planned switch, the lock of %T is lost: %v", p, err)
		}
	}
}
