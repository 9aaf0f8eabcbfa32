package placement

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A quota limits the size of a key prefix. The driver splits ranges at its bounds, adds up their
// reports (cluster_usage.go), and names the full prefixes in every reply to a node. Leaders then
// refuse new data there (ranges/quota.go). Nothing is counted on the write path, so a prefix
// exceeds its quota by what the reports have not shown yet.
//
// Quotas are not part of the placement rules. They would have to inherit a placement, an older
// rules file would drop them, and a standby takes the primary's quotas but not its rules.

// SetQuotas changes the quotas. done is called once, possibly before SetQuotas returns, with
// meta.ErrRetry if the driver is not ready or is raising the cluster version.
func (d *Driver) SetQuotas(r *adminpb.SetQuotasRequest, done func(error)) {
	if !d.Active() {
		done(fmt.Errorf("%w: this node is not the placement driver", meta.ErrRetry))
		return
	}
	next, err := meta.ChangeQuotas(d.cluster.quotas, r)
	switch old := d.nodesBelow(version.Quotas); {
	case err != nil:
		done(fmt.Errorf("%w: %w", ErrRefused, err))
	case len(next) == 0 && d.version < version.Quotas: // this must not end a rollback
		done(nil)
	case len(old) > 0 && d.version < version.Quotas:
		done(fmt.Errorf("%w: nodes of an older release would not enforce a quota: upgrade or decommission %s", ErrRefused, humanize.Nodes(old, ", ")))
	case r.GetDryRun():
		done(nil)
	case d.version < version.Quotas:
		d.needVersion(version.Quotas)
		done(fmt.Errorf("%w: the cluster version is being raised", meta.ErrRetry))
	default:
		d.storeQuotas(r, done)
	}
}

func (d *Driver) storeQuotas(r *adminpb.SetQuotasRequest, done func(error)) {
	d.edits.Start(&meta.Edit{
		Key: []byte(meta.QuotasKey),
		Decide: func(old []byte, _ hlc.Timestamp) ([]byte, bool, error) {
			set, err := decodeQuotas(old)
			if err != nil {
				return nil, false, err
			}
			if set.Quotas, err = meta.ChangeQuotas(set.Quotas, r); err != nil {
				return nil, false, fmt.Errorf("%w: %w", ErrRefused, err)
			}
			next, err := marshal(set)
			return next, !bytes.Equal(old, next), err
		},
		Done: func(value []byte, written hlc.Timestamp, err error) {
			if err == nil {
				err = d.applyQuotas(value, written)
			}
			done(err)
		},
	})
}

func decodeQuotas(value []byte) (*metapb.QuotaSet, error) {
	set := &metapb.QuotaSet{}
	if err := proto.Unmarshal(value, set); err != nil {
		return nil, fmt.Errorf("read the quotas from range 1: %w", err)
	}
	return set, nil
}

func (d *Driver) applyQuotas(value []byte, written hlc.Timestamp) error {
	c := d.cluster
	if written <= c.quotasVersion {
		return nil
	}
	set, err := decodeQuotas(value)
	if err != nil {
		return err
	}
	c.quotas, c.quotasVersion = set.Quotas, written
	c.trackPrefixes()
	c.sweepAll()
	return nil
}

// attachQuotas tells a node which prefixes are full, or may be.
func (d *Driver) attachQuotas(reply *metapb.NodeReportReply) {
	reply.Quotas = &metapb.QuotaStates{}
	for _, p := range d.cluster.prefixes {
		if limit := p.quota.GetLimitBytes(); limit > 0 && (!p.measured || p.sum.bytes >= limit) {
			reply.Quotas.Prefixes = append(reply.Quotas.Prefixes, &metapb.QuotaState{
				Prefix: p.prefix(), LimitBytes: limit, SizeBytes: p.sum.bytes,
			})
		}
	}
}

// NodeLag returns the age of the oldest list of full prefixes that a live node may be enforcing.
func (d *Driver) NodeLag() (lag time.Duration) {
	c := d.cluster
	for _, id := range c.order {
		if n := c.nodes[id]; n.phase >= phaseLive {
			lag = max(lag, c.now-n.informedAt)
		}
	}
	return lag
}

// Usage returns the usage of all prefixes that have a quota or a rule. It reads no data.
func (d *Driver) Usage() (list []*adminpb.PrefixUsage) {
	var backupHold int64
	for _, b := range d.backups() {
		if b.GetHeld() {
			backupHold = max(backupHold, b.GetLagMillis())
		}
	}
	holds := d.cluster.scanHolds()
	var full *trackedPrefix // the last that is full, and not inside another such prefix
	for _, p := range d.cluster.prefixes {
		u := &adminpb.PrefixUsage{
			Prefix: p.prefix(), Rule: p.rule, Measured: p.measured, Ranges: p.sum.ranges,
			SizeBytes: p.sum.bytes, LiveBytes: p.sum.liveBytes, CpuMicrosPerSecond: p.sum.cpu,
			ReadsPerSecond: p.sum.reads, WritesPerSecond: p.sum.writes,
			BackupHoldMillis: backupHold,
		}
		u.InFullPrefix = full != nil && bytes.HasPrefix(p.start, full.start)
		if !u.InFullPrefix && meta.IsFull(p.sum.bytes, p.quota.GetLimitBytes()) {
			full = p
		}
		if p.quota != nil {
			u.QuotaBytes = new(p.quota.GetLimitBytes())
		}
		for _, h := range holds {
			if bytes.Compare(h.Start, p.end) < 0 &&
				(len(h.End) == 0 || bytes.Compare(p.start, h.End) < 0) {
				u.ScanHoldMillis = max(u.ScanHoldMillis, d.age(hlc.Timestamp(h.Timestamp).Wall()))
			}
		}
		list = append(list, u)
	}
	return list
}

func (d *Driver) nearlyFullPrefixes() []*adminpb.PrefixUsage {
	return slices.DeleteFunc(d.Usage(), func(u *adminpb.PrefixUsage) bool {
		return !meta.IsNearlyFull(u.GetSizeBytes(), u.GetQuotaBytes())
	})
}
