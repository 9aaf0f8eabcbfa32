package server

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

func TestTheReplicaLimitWarningNamesItsRemedy(t *testing.T) {
	t.Parallel()
	var log strings.Builder
	l := limitAlarm{alarms: &alarm.Set{}, logger: slog.New(slog.NewTextHandler(&log, nil))}
	for i, step := range []struct {
		loaded   uint32
		over     bool
		want     string // "" for no alarm
		warnings int    // logged so far
	}{
		{100, false, "", 0},
		{100, true, "wait for elections", 1},
		{5000, true, "cannot unload enough", 1},
		{100, false, "", 1},
	} {
		l.update(&metapb.Dormancy{Loaded: step.loaded, Limit: 100, OverLimit: step.over})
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
