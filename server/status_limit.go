package server

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/flotilla-kv/flotilla/internal/alarm"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// finalizeGrace is how long Dormancy.OverLimit can stay set after the cluster version has risen:
// the rest of the minute that is being measured, and the next one.
const finalizeGrace = 2 * time.Minute

// limitAlarm warns while the ranges in use do not fit --max-loaded-replicas.
type limitAlarm struct {
	alarms *alarm.Set
	logger *slog.Logger

	blockedAt time.Time // when the cluster version was last the cause
}

// update raises or clears the alarm, and logs each change once.
func (l *limitAlarm) update(now time.Time, z *metapb.Dormancy, cluster version.Cluster) {
	const name = string(finding.ReplicaLimit)
	if z.GetOverLimit() && cluster < version.Dormancy {
		l.blockedAt = now
	}
	finalized := cluster >= version.Dormancy && now.Sub(l.blockedAt) < finalizeGrace
	if !z.GetOverLimit() || finalized {
		if l.alarms.Clear(name) {
			l.logger.Info("alarm cleared", "alarm", name)
		}
		return
	}
	if text := describeOverLimit(z, cluster); l.alarms.Raise(name, alarm.Alarm{Text: text}) {
		l.logger.Warn("this node " + text)
	}
}

func describeOverLimit(z *metapb.Dormancy, cluster version.Cluster) string {
	loaded, limit := int(z.GetLoaded()), int(z.GetLimit())
	switch {
	case cluster < version.Dormancy:
		return fmt.Sprintf("has %d replicas in memory, and cannot unload any to meet --max-loaded-replicas (%d) at cluster version %d: run flotilla upgrade finalize once you are sure that you will not roll back", loaded, limit, cluster)
	case !dormant.HasRoom(loaded, limit):
		return fmt.Sprintf("has %d replicas in memory, and cannot unload enough to meet --max-loaded-replicas (%d): raise that flag if memory allows, or add nodes; upgrade any watchers and backup agents of release 0.6.0 or earlier, which keep ranges loaded", loaded, limit)
	}
	return fmt.Sprintf("uses more ranges than --max-loaded-replicas (%d) keeps in memory, so requests wait for elections (%.1f loads a second): raise that flag if memory allows, or add nodes", limit, z.GetLoadsPerSecond())
}
