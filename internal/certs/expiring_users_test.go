package certs

import (
	"strings"
	"testing"
	"time"
)

func TestAConnectedUsersCertificateIsReportedUntilItIsRenewed(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	server, agent := node(t, a, "db1"), user(t, a, "backup")
	before := time.Now()
	near, _ := connect(t, agent, server)
	connect(t, agent, server)
	connect(t, node(t, a, "db2"), server)
	for _, days := range []int{1, 365} {
		dir := t.TempDir()
		check(t, a.IssueClient(dir, "ann", days))
		connect(t, must(LoadClient(dir, ""))(t), server)
	}
	if got := server.ExpiringUsers(before); len(got) != 0 {
		t.Errorf("new connections are reported: %q", got)
	}
	got := server.ExpiringUsers(time.Now().Add(minReportedAge))
	if len(got) != 1 || !strings.Contains(got[0], `"backup"`) {
		t.Errorf("reported %q, want only the user backup", got)
	}
	if reload(agent); near.closed.Load() {
		t.Error("the client disconnected before the renewal")
	}
	_, _, err := a.Renew(agent.dir, 365)
	check(t, err)
	if reload(agent); !near.closed.Load() {
		t.Error("the client keeps using its old certificate")
	}
}
