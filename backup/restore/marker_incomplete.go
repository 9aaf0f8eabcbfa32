package restore

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// ErrIncomplete means that a restore has run to its end, but the backup lacked some of the data.
var ErrIncomplete = errors.New("the restored data is incomplete")

// Complete reports whether the backup had all the requested data.
func (r *Result) Complete() bool { return len(r.Missing) == 0 && !r.Incomplete }

// checkComplete refuses data that is known to be incomplete, unless the administrator has asked for
// a salvage: a restore that has ended admits the clients. A standby admits none.
func (r *run) checkComplete() error {
	if !r.result.Incomplete || r.o.Salvage || r.standby != nil {
		return nil
	}
	remedy := "add --salvage to restore it as it is"
	if r.o.Undelete {
		remedy = "write the keys to a file with --out"
	}
	return fmt.Errorf("that moment's data is incomplete (%s): choose another with --at, or %s",
		strings.Join(r.result.Warnings, "; "), remedy)
}

// finish removes the marker of a restore that has written everything it could. If the data is
// incomplete, the marker stays without an owner (meta.EndedIncomplete), and fails the health check
// until an administrator accepts the data or replaces it.
func (r *run) finish(ctx context.Context) error {
	if r.result.Complete() {
		return r.holder.Remove(ctx)
	}
	return r.holder.Put(ctx, r.marker.asIncomplete(r.o.IncompleteAdvice()).encode())
}

// asIncomplete returns the marker that outlives the restore.
func (m *marker) asIncomplete(advice string) *marker {
	ended := *m
	ended.Owner, ended.Advice, ended.state.Stopped = "", advice, true
	ended.Full = false // or it would pause the backups, although applications may be writing
	// Earlier releases resume any marker with their request, and would overwrite those writes.
	ended.state.Request = ""
	ended.Closed, ended.state.Phase, ended.state.Offline = false, phaseLoading, false
	return &ended
}

// plainPrefix matches a prefix that needs no quoting in a shell, and fits into a marker's advice.
var plainPrefix = regexp.MustCompile(`^[\w/.:-]{1,256}$`)

// IncompleteAdvice returns the next steps after a restore into a cluster has left incomplete data.
func (s Scope) IncompleteAdvice() string {
	flags := ""
	switch to := s.Destination(); {
	case to.Keyspace != "":
		flags = " --keyspace " + to.Keyspace
	case plainPrefix.MatchString(to.Prefix):
		flags = " --prefix " + to.Prefix
	case to.Prefix != "":
		flags = " and the same --prefix and --as"
	}
	return "restore another moment with --replace, or check the data and accept it with flotilla restore --abandon" + flags
}
