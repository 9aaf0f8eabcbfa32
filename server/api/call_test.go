package api

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

func TestANodeWhoseClockStandsStillDoesNotBlameTheCaller(t *testing.T) {
	c := &call{s: &Server{cfg: Config{
		Now:       func() hlc.Timestamp { return hlc.New(1000, 0) },
		Tolerated: func() hlc.Timestamp { return hlc.New(20_000, 0) },
	}}}
	for wall, want := range map[int64]apipb.Code{
		9000: apipb.Code_UNAVAILABLE, 20_001: apipb.Code_INVALID_ARGUMENT,
	} {
		if got := errorOf(c.checkVersion("after", uint64(hlc.New(wall, 0)))); got.Code != want {
			t.Errorf("at %d: got %v, want %v", wall, got, want)
		}
	}
}
