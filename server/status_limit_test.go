package server

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/alarm"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestTheReplicaLimitWarningNamesItsRemedy(t *testing.T) {
	t.Parallel()
	var log strings.Builder
	l := limitAlarm{alarms: &alarm.Set{}, logger: slog.New(slog.NewTextHandler(&log, nil))}
	const old, current = version.Dormancy - 1, version.Dormancy
	now := time.Now()
	for i, step := range []struct {
		loaded   uint32
		over     bool
		cluster  version.Cluster
		want     string // "" for no alarm
		warnings int    // logged so far
	}{
		{100, false, old, "", 0},
		{5000, true, old, "flotilla upgrade finalize", 1},
		{5000, true, old, "flotilla upgrade finalize", 1},
		{100, true, current, "", 1}, // the measurement predates the finalization
		{100, true, current, "wait for elections", 2},
		{5000, true, current, "backup agents", 2},
		{100, false, current, "", 2},
	} {
		now = now.Add(time.Minute)
		l.update(now, &metapb.Dormancy{Loaded: step.loaded, Limit: 100, OverLimit: step.over}, step.cluster)
		active := l.alarms.Active()
		if (len(active) > 0) != (step.want != "") || strings.Count(log.String(), "WARN") != step.warnings {
			t.Fatalf("step %d: alarms %v, log:\n%s", i, active, &log)
		}
		for _, a := range active {
			if a.Severity != alarm.Warning || !strings.Contains(a.Text, step.want) ||
				!strings.Contains(a.Text, "--max-loaded-replicas (100)") {
				t.Errorf("step %d: %+v", i, a)
			}
		}
	}
}
