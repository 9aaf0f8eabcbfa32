package rootcmd

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// catchingUp returns a healthy cluster whose node n2 is behind for as long as behind returns true.
func catchingUp(t *testing.T, behind func() bool) (*fakeAdmin, *shell) {
	f, s := threeNodes(t)
	f.own = func(node uint64) *adminpb.StatusReply {
		own := &adminpb.NodeStatus{}
		if node == 2 && behind() {
			own.RolloutWait = "r7 is behind"
		}
		return &adminpb.StatusReply{
			AnsweredBy: node, Ready: true, ClusterVersion: 1, Nodes: []*adminpb.NodeStatus{own},
		}
	}
	return f, s
}

func TestHealthWaitsForARestartedNodeToCatchUp(t *testing.T) {
	t.Parallel()
	polls := 0
	f, s := catchingUp(t, func() bool { polls++; return polls < 3 })
	code, out, errOut := s.run("", "health", "--wait", "1h")
	f.mu.Lock()
	defer f.mu.Unlock()
	if code != cli.ExitOK || !strings.HasPrefix(out, "healthy") || errOut != "" || polls != 3 {
		t.Errorf("exit %d after %d polls: %s%s", code, polls, out, errOut)
	}
}

func TestOnlyRolloutFailsIfANodeStaysBehind(t *testing.T) {
	t.Parallel()
	const reason = "do not stop another node yet; n2 reports: r7 is behind"
	_, s := catchingUp(t, func() bool { return true })
	for _, c := range []struct {
		args  string
		code  int
		warns bool
	}{
		{"health", cli.ExitOK, false},
		{"health --wait 1ms", cli.ExitOK, true},
		{"health --wait 1ms -o json", cli.ExitOK, true},
		{"health --rollout", cli.ExitUnhealthy, true},
		{"health --wait 1ms --rollout", cli.ExitUnhealthy, true},
	} {
		code, out, errOut := s.run("", strings.Fields(c.args)...)
		if code != c.code || strings.Contains(errOut, reason) != c.warns ||
			strings.Contains(out, "healthy") != (code == cli.ExitOK) {
			t.Errorf("%s: exit %d: %s%s", c.args, code, out, errOut)
		}
	}
}

// A script must not go on to the next node because the user pressed Ctrl-C. Depending on the delay,
// the signal arrives during a query or between two.
func TestAnInterruptedWaitForANodeFails(t *testing.T) {
	t.Parallel()
	for _, delay := range []time.Duration{0, 100 * time.Millisecond} {
		ctx, cancel := context.WithCancel(t.Context())
		_, s := catchingUp(t, func() bool { time.AfterFunc(delay, cancel); return true })
		if code, out, errOut := s.runContext(ctx, "", "health", "--wait", "1h"); code == cli.ExitOK {
			t.Errorf("exit 0 after %v: %s%s", delay, out, errOut)
		}
		cancel()
	}
}
