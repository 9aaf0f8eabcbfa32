package observe

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const (
	// A lock is stuck if it has waiters and has been held for stuckAfter. An election never is,
	// because its leader is meant to stay.
	stuckAfter    = 10 * time.Second
	maxStuckLocks = 3

	// lockSearchTimeout limits the delay that the search adds to Top. Unlike the rest of that
	// report, it reads keys, and so waits for ranges that have no quorum.
	lockSearchTimeout = 2 * time.Second
	// The search visits every keyspace, so Top reuses its result for lockSearchInterval. A result
	// with a stuck lock or an error is reused for lockRetryInterval, so that a fix shows soon.
	lockSearchInterval = 30 * time.Second
	lockRetryInterval  = 5 * time.Second
)

func (l Lock) isStuck() bool {
	return l.Kind == "lock" && l.Waiting > 0 && l.HeldSeconds >= stuckAfter.Seconds()
}

// findStuckLocks describes the first stuck locks. It adds nothing to what the caller has read.
func findStuckLocks(locks []Lock) []Finding {
	var found []Finding
	for _, l := range locks {
		if !l.Stuck {
			continue
		}
		held := humanize.Seconds(l.HeldSeconds)
		if l.HeldAtMost {
			held = "at most " + held
		}
		advice := fmt.Sprintf(`stop the holder, or release the lock with "%s"`, l.Release)
		if l.Keyspace != "" {
			advice += " in keyspace " + l.Keyspace
		}
		f := finding.New(finding.StuckLock, Escape(fmt.Sprintf("the lock %s has been held for %s by %s, with %s",
			l.Label, held, l.describeHolder(), humanize.Plural(l.Waiting, "waiter"))))
		f.Advice = Escape(advice)
		found = append(found, f)
	}
	return first(found, maxStuckLocks)
}

func (l Lock) describeHolder() string {
	switch {
	case l.Holder.Session == "":
		return "a key without a session"
	case l.Keyspace != "":
		return "lease " + l.Holder.Session
	}
	text := "session " + l.Holder.Session
	if who := distinct([]string{l.Holder.Name, l.Holder.Process}); len(who) > 0 {
		text += " (" + strings.Join(who, ", ") + ")"
	}
	return text
}

// lockFindings is the result of Top's search for stuck locks.
type lockFindings struct {
	found      []Finding
	incomplete bool
	expires    time.Time
}

// stuckLocks searches for stuck locks, unless it has a recent result.
func (o *Observer) stuckLocks(ctx context.Context) lockFindings {
	o.mu.Lock()
	last := o.locks
	o.mu.Unlock()
	if time.Now().Before(last.expires) {
		return last
	}
	ctx, cancel := context.WithTimeout(ctx, o.extend(lockSearchTimeout))
	defer cancel()
	result := lockFindings{incomplete: true, expires: time.Now().Add(lockRetryInterval)}
	if report, err := o.listLocks(ctx); err == nil {
		result.found, result.incomplete = report.Findings, report.partial || report.failed
		if !report.failed && len(result.found) == 0 {
			result.expires = time.Now().Add(lockSearchInterval)
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.locks = result
	return result
}
