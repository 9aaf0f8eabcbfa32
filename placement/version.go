package placement

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// checkVersion reads the cluster version, initializing it in a new cluster. A driver that does not
// support the version must not act.
func (d *Driver) checkVersion() {
	d.storeVersion(version.First, func(at version.Cluster, err error) {
		switch {
		case err != nil:
			d.loading = false
			d.loadProblem = fmt.Sprintf("cannot read the cluster version: %v", err)
		case at > d.cfg.Newest:
			d.loadProblem = fmt.Sprintf("cluster version %d is newer than this node's %d: placement is waiting for an upgraded node", at, d.cfg.Newest)
		default:
			d.version = at
			d.loaded, d.loadProblem = true, ""
			d.log.Info("placement driver started", "node", uint64(d.cfg.Self),
				"nodes", d.cluster.registered)
			d.readRecords()
		}
	})
}

// storeVersion raises the stored cluster version to at least the given version, and passes the
// resulting version to done.
func (d *Driver) storeVersion(to version.Cluster, done func(version.Cluster, error)) {
	key := []byte(meta.VersionKey)
	read := func(value []byte, written hlc.Timestamp) (version.Cluster, error) {
		if written == 0 {
			return 0, nil
		}
		number, err := meta.DecodeNumber(key, value)
		return version.Cluster(number), err
	}
	d.edits.Start(&meta.Edit{
		Key: key,
		Decide: func(old []byte, written hlc.Timestamp) ([]byte, bool, error) {
			at, err := read(old, written)
			return meta.EncodeNumber(uint64(to)), at < to, err
		},
		Done: func(value []byte, written hlc.Timestamp, err error) {
			if err != nil {
				done(0, err)
				return
			}
			done(read(value, written))
		},
	})
}

// needVersion records that a node needs a feature introduced in version v.
func (d *Driver) needVersion(v version.Cluster) {
	if v > d.needed {
		d.needed, d.versionCheckedAt = v, 0
	}
}

// raiseVersion raises the cluster version toward the needed version, up to the highest that every
// member supports. Dead members count, since they may return. Older binaries are rejected as soon
// as the attempt starts. The version is not raised until a feature needs it, so that nodes can
// still be downgraded.
func (d *Driver) raiseVersion() {
	c := d.cluster
	if d.version >= d.needed || d.raising != 0 || d.versionCheckedAt == c.topology {
		return
	}
	d.versionCheckedAt = c.topology
	next := min(d.needed, d.cfg.Newest)
	for _, n := range c.nodes { // order-free: a minimum
		if n.desc != nil && !n.gone() {
			next = min(next, newestOf(n.desc))
		}
	}
	if c.registered == 0 || next <= d.version {
		return
	}
	d.raising = next
	d.storeVersion(next, func(at version.Cluster, err error) {
		d.raising = 0
		if err != nil {
			d.versionCheckedAt = 0 // retry
			d.log.Warn("cannot raise cluster version", "version", uint64(next), "error", err)
			return
		}
		d.version = max(d.version, at)
		d.log.Info("cluster version raised", "version", uint64(at))
	})
}

// floor returns the minimum version that a joining binary must support.
func (d *Driver) floor() version.Cluster { return max(d.version, d.raising) }

// newestOf returns the highest version that a node's binary supports. The first release does not
// report it.
func newestOf(n *metapb.NodeDescriptor) version.Cluster {
	return max(version.First, version.Cluster(n.GetNewestVersion()))
}

func (d *Driver) tooOld(n *metapb.NodeDescriptor) error {
	return fmt.Errorf("%w: the cluster is at version %d, but this binary supports at most %d; start the node with the same binary as the others", ErrOldBinary, d.floor(), newestOf(n))
}
