package server

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// requestRules returns a check for each rule of request IDs, by the planted bug that breaks it.
func requestRules() map[canary.Bug]func(*testing.T) error {
	return map[canary.Bug]func(*testing.T) error{
		canary.RequestRecordBlind:       duplicatesApplyOnce,
		canary.RequestFailureUnrecorded: failuresAreFinal,
		canary.RequestOutlivesRecord:    forgottenRequestsAreRefused,
		canary.RequestDigestIgnored:     reusedIDsAreRefused,
		canary.RequestIDsShared:         usersHaveTheirOwnIDs,
	}
}

func TestRequestIDs(t *testing.T) {
	t.Parallel()
	for bug, check := range requestRules() {
		t.Run(string(bug), func(t *testing.T) {
			t.Parallel()
			noErrors(t, check(t))
		})
	}
}

func addition(id, key string) *apipb.CommitRequest {
	return &apipb.CommitRequest{RequestId: id, Writes: []*apipb.Write{addOf(key, 1)}}
}

func (c *apiClient) wantCode(want apipb.Code, r *apipb.CommitRequest) error {
	_, err := c.Commit(c.t.Context(), r)
	if e := apiError(err); e.GetCode() != want ||
		e.GetMaybeApplied() != (want == apipb.Code_REQUEST_TOO_OLD) {
		return fmt.Errorf("request %q got %v, want %v", r.RequestId, e, want)
	}
	return nil
}

func (c *apiClient) wantValue(key, want string) error {
	if got, _ := c.get(key); got != want {
		return fmt.Errorf("%s is %q, want %q", key, got, want)
	}
	return nil
}

// Concurrent deliveries lock the record and the keys in different orders.
func duplicatesApplyOnce(t *testing.T) error {
	r, c := apiNode(t)
	r.split(t, 3)
	for i := range 20 {
		request := addition(fmt.Sprint(i), "k00")
		if i%2 == 0 {
			request.Writes = append(request.Writes, addOf("k02", 1))
		} else {
			request.Writes = []*apipb.Write{putOf("k00/put", "v"), putOf("k02/put", "v")}
		}
		var deliveries sync.WaitGroup
		answers := make([]string, 4)
		for j := range answers {
			deliveries.Go(func() {
				done, err := c.Commit(t.Context(), request)
				answers[j] = fmt.Sprint(done.GetVersion(), err)
			})
		}
		deliveries.Wait()
		got, err := c.Read(t.Context(), &apipb.ReadRequest{Keys: [][]byte{request.Writes[1].Key}})
		noErrors(t, err)
		for _, a := range answers {
			if len(got.Rows) == 0 || a != fmt.Sprint(got.Rows[0].Version, nil) {
				return fmt.Errorf("the deliveries got %q, and the key is %v", answers, got.Rows)
			}
		}
	}
	return errors.Join(c.wantValue("k00", "10"), c.wantValue("k02", "10"))
}

// A request that has failed fails again, although its cause is gone. One that has succeeded
// succeeds again, although its own write is in the way.
func failuresAreFinal(t *testing.T) error {
	_, c := apiNode(t)
	guarded, text, stale := addition("guarded", "n"), addition("text", "text"), addition("stale", "m")
	guarded.Conditions = []*apipb.Condition{
		{Key: []byte("flag"), Requirement: &apipb.Condition_Exists{Exists: true}},
	}
	c.write(putOf("text", "not a number"))
	_, stale.Snapshot = c.get("m")
	stale.ReadKeys = keysOf("m")
	var errs []error
	for range 2 {
		errs = append(errs, c.wantCode(apipb.Code_CONDITION_FAILED, guarded),
			c.wantCode(apipb.Code_INVALID_ARGUMENT, text), c.wantCode(0, stale))
		c.write(putOf("flag", ""), putOf("text", "0"))
	}
	return errors.Join(append(errs, c.wantValue("n", ""), c.wantValue("m", "1"))...)
}

// A request is not applied again after its record has expired, or after a restore. Records do not
// appear as sessions, and are deleted.
func forgottenRequestsAreRefused(t *testing.T) error {
	r, c := apiNode(t, func(cfg *Config) { cfg.APIRequestTTL = time.Second })
	native, expires, restored := openClient(t, r), addition("expires", "n"), addition("restored", "n")
	_, expires.Issued = c.get("n")
	noErrors(t, c.wantCode(0, expires))
	for s, err := range native.Sessions(t.Context()) {
		t.Errorf("there is a session: %v, %v", s, err)
	}
	wait.For(t, "the record to be deleted", func() bool { return r.n.table.Counters().ExpiredKeys == 1 })
	err := c.wantCode(apipb.Code_REQUEST_TOO_OLD, expires)
	_, restored.Issued = c.get("n")
	noErrors(t, bulk.RaiseThreshold(t.Context(), friend.Of(native),
		[]byte{kv.SystemPrefix}, []byte{kv.EndPrefix}, 0))
	return errors.Join(err, c.wantCode(apipb.Code_REQUEST_TOO_OLD, restored), c.wantValue("n", "1"))
}

func reusedIDsAreRefused(t *testing.T) error {
	_, c := apiNode(t)
	noErrors(t, c.wantCode(0, addition("id", "n")))
	later := addition("id", "m")
	_, later.Issued = c.get("m") // above the record's version
	return errors.Join(c.wantCode(apipb.Code_REQUEST_ID_REUSED, later), c.wantValue("m", ""))
}

func usersHaveTheirOwnIDs(t *testing.T) error {
	r, _, _ := secured(t, map[string]access.Permissions{"n": access.Read | access.Write}, withAPI)
	root, ann := r.apiAs(t, "root"), r.apiAs(t, "ann")
	noErrors(t, root.wantCode(0, addition("id", "n")), ann.wantCode(0, addition("id", "n")))
	return ann.wantValue("n", "2")
}
