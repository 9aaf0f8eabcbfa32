package core

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
)

type wallWorld struct {
	*roundWorld
	wall int64
}

func (w wallWorld) Wall() int64 { return w.wall }

func TestARoundMovesNoClockBeyondTheWallClock(t *testing.T) {
	t.Parallel()
	const stamp, idle = 10_000, 1000
	for wall, want := range map[int64]int64{8000: stamp, 10_400: 10_400, 99_000: stamp + idle} {
		w := newRoundWorld(1, version.Newest)
		w.core.effects = wallWorld{w, wall}
		w.run(scanAll(), nil)
		w.core.Stamp(w.now, hlc.New(stamp, 0))
		w.now += idle * time.Millisecond
		if w.run(w.getAll(), nil); w.result.Timestamp.Wall() != want {
			t.Errorf("with the wall clock at %d, the round read at %d, want %d",
				wall, w.result.Timestamp.Wall(), want)
		}
	}
}
