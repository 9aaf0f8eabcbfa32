package client

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A transaction whose function always runs longer than its reservation would keep conflicting and
// delaying others until its deadline, so it fails early. One that is only occasionally slow, as
// during a failover, keeps retrying.
func TestTxnFailsIfItKeepsOutlastingReservations(t *testing.T) {
	t.Parallel()
	l := retryState{reserved: [][]byte{{kv.UserPrefix}}}
	writing := &core.Commit{Writes: []kv.Op{{Key: []byte{kv.UserPrefix}}}}
	for range 3 * maxOverruns {
		l.noteConflict(writing, 2*kv.MaxTurn, 2*kv.MaxTurn)
		l.noteConflict(writing, kv.MaxTurn/2, 2*kv.MaxTurn)
	}
	for range maxOverruns {
		if err := l.hopeless(); err != nil {
			t.Fatal(err)
		}
		l.noteConflict(writing, 2*kv.MaxTurn, 2*kv.MaxTurn)
	}
	if err := l.hopeless(); !errors.Is(err, ErrUnavailable) {
		t.Errorf("after %d overruns: %v", maxOverruns, err)
	}
}

func TestTimeoutsAreNotReportedAsConflicts(t *testing.T) {
	t.Parallel()
	l := retryState{timeouts: 3}
	if got := l.failures(); strings.Contains(got, "conflict") || !strings.Contains(got, "timed out") {
		t.Errorf("got error %q", got)
	}
}

// stalledLockEnv refuses a commit, and then its reservation until the deadline.
type stalledLockEnv struct{ lockedOnceEnv }

func (*stalledLockEnv) Post(kv.Request) {}

func (*stalledLockEnv) Do(context.Context, *kv.Request) (kv.Response, error) {
	return kv.Response{Code: kv.CodeUnavailable, Message: "unavailable range r9"},
		context.DeadlineExceeded
}

func TestTxnReportsWhatItsReservationWaitedFor(t *testing.T) {
	t.Parallel()
	c := &txnRunner{env: &stalledLockEnv{}}
	err := c.Txn(t.Context(), func(tx *Tx) error {
		tx.Put([]byte("k"), nil)
		return nil
	})
	if !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), "range r9") {
		t.Errorf("got %v", err)
	}
}

func TestSlowAttemptsReserveAllSoonerButStillTryTheContendedKey(t *testing.T) {
	for ran, want := range map[time.Duration][]int{
		10 * time.Millisecond:  {7, 8},
		500 * time.Millisecond: {4, 6, 7, 8},
		time.Second:            {2, 4, 6, 7, 8},
		kv.MaxTurn:             {7, 8},
	} {
		s := retryState{footprint: []kv.Check{{Key: []byte("a"), End: []byte("b")}}, ran: ran}
		var got []int
		for s.conflicts = 1; s.conflicts <= 8; s.conflicts++ {
			if s.wantsAll() {
				got = append(got, s.conflicts)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("attempts of %v reserve all after conflicts %v, want %v", ran, got, want)
		}
	}
}
