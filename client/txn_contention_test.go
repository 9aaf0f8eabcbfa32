package client

import (
	"context"
	"reflect"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// lockedOnceEnv refuses the first commit, because its first key is locked.
type lockedOnceEnv struct {
	recordingEnv
	commits int
}

func (*lockedOnceEnv) Now() time.Duration                       { return 0 }
func (*lockedOnceEnv) WithCore(func(*core.Core, time.Duration)) {}

func (e *lockedOnceEnv) Commit(_ context.Context, t *core.Commit) (kv.Response, error) {
	e.commits++
	if e.commits > 1 {
		return kv.Response{}, nil
	}
	t.Contended, t.Unlocked = [][]byte{t.Writes[0].Key}, t.Writes
	return kv.Response{Code: kv.CodeLocked}, nil
}

// The lock's holder is about to change the key, so a commit that has read it would fail again.
func TestOnlyBlindWritesAreSentAgain(t *testing.T) {
	t.Parallel()
	k := func(s string) []byte { return kv.UserKey(nil, []byte(s)) }
	for name, test := range map[string]struct {
		expect  kv.Expect
		scanEnd string
		blind   bool
	}{
		"unread":  {scanEnd: "b", blind: true},
		"read":    {scanEnd: "b", expect: kv.ExpectUnchanged},
		"scanned": {scanEnd: "c"},
	} {
		env := &lockedOnceEnv{}
		s := retryState{c: &txnRunner{env: env}}
		last, _, err := s.commit(t.Context(), &core.Commit{
			Reads:  []kv.Check{{Key: k("a"), End: k(test.scanEnd)}},
			Writes: []kv.Op{{Key: k("b"), Expect: test.expect}},
		}, 0)
		s.noteConflict(last, 0, 0)
		mode := s.modes([]kv.Check{{Key: k("b")}})[0]
		if err != nil || (env.commits > 1) != test.blind || (mode == kv.ReserveBlind) != test.blind {
			t.Errorf("%s: %d commits, reservation mode %d, error %v", name, env.commits, mode, err)
		}
	}
}

// The key that a consumer has lost is gone, so a reservation of that key would not keep its turn. One
// of the whole span would block producers.
func TestAConsumerReservesTheStartOfItsScan(t *testing.T) {
	t.Parallel()
	k := func(s string) []byte { return kv.UserKey(nil, []byte(s)) }
	for name, test := range map[string]struct {
		op       kv.Op
		consumes bool
	}{
		"deletes a scanned key": {kv.Op{Key: k("b"), Delete: true}, true},
		"updates a scanned key": {kv.Op{Key: k("b")}, false},
		"deletes another key":   {kv.Op{Key: k("x"), Delete: true}, false},
	} {
		var s retryState
		s.noteConflict(&core.Commit{
			Reads: []kv.Check{{Key: k("a"), End: k("c")}}, Writes: []kv.Op{test.op},
		}, 0, 0)
		choices := s.choices()
		if (len(choices) > 0) != test.consumes || test.consumes &&
			(!reflect.DeepEqual(choices[0], []kv.Check{{Key: k("a")}}) || s.modes(choices[0])[0] != 0) {
			t.Errorf("%s: reserves %v", name, choices)
		}
	}
}

// One addition that needs an exclusive lock refuses all others, which must not then take turns.
func TestAnAdditionReservesExclusivelyOnlyIfItCannotShare(t *testing.T) {
	t.Parallel()
	x, y := kv.UserKey(nil, []byte("x")), kv.UserKey(nil, []byte("y"))
	var s retryState
	refuse := func(times int, want []byte, unshared ...[]byte) {
		t.Helper()
		for range times {
			s.noteConflict(&core.Commit{
				Writes: []kv.Op{{Key: x, Add: true}, {Key: y, Add: true}}, Shared: true,
				Contended: [][]byte{x, y}, Unshared: unshared,
			}, 0, 0)
		}
		if modes := s.modes([]kv.Check{{Key: x}, {Key: y}}); !reflect.DeepEqual(modes, want) {
			t.Fatalf("the modes are %v, want %v", modes, want)
		}
	}
	refuse(20, []byte{kv.ReserveAdd, kv.ReserveAdd})
	refuse(4, []byte{kv.ReserveAdd, kv.ReserveAdd}, x, y)
	refuse(1, []byte{kv.ReserveAdd, 0}, y)
	refuse(1, []byte{0, 0}, x)
}
