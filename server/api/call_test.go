package api

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server/admission"
	"github.com/flotilla-kv/flotilla/server/membudget"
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

func TestBatchesAndPlainCallsLeaveRoomForEachOther(t *testing.T) {
	type flood struct {
		user    string
		inBatch bool
	}
	for name, floods := range map[string][]flood{ // the last one must still be admitted
		"batches, then plain calls":        {{"", true}, {"", false}},
		"the batches of three users":       {{"a", true}, {"b", true}, {"c", true}, {"a", false}},
		"another user's plain calls":       {{"a", false}, {"b", true}},
		"another user's batches":           {{"a", true}, {"b", true}},
		"another user's calls of any kind": {{"a", true}, {"a", false}, {"b", true}},
	} {
		memory := membudget.New(64 << 20)
		s := &Server{cfg: Config{Memory: memory, Port: &admission.Port{Memory: memory}}}
		conn := s.cfg.Memory.ConnAt(nil)
		var admitted []*call
		before := 0
		for _, f := range floods {
			for before = len(admitted); ; {
				c := &call{
					s: s, conn: &connection{}, m: &method{}, claim: conn.Claim(membudget.Call),
					caller: new(access.Guard).Caller(f.user, nil, nil),
				}
				if c.admit(f.inBatch) != nil {
					break
				}
				admitted = append(admitted, c)
			}
		}
		if len(admitted) == before {
			t.Errorf("%s: the last caller is locked out", name)
		}
		for _, c := range admitted {
			c.uncount()
		}
		if calls, inBatches := s.cfg.Port.Calls.Total(), s.batchCalls.Total(); calls != 0 || inBatches != 0 {
			t.Errorf("%s: %d calls are still counted, %d of them in batches", name, calls, inBatches)
		}
	}
}
