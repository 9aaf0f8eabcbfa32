package server

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// makeAdmin makes a user a cluster administrator, as a command with the node's certificate does.
func (r *testNode) makeAdmin(t *testing.T, user string) {
	t.Helper()
	_, err := r.n.admin.ChangeAccess(t.Context(), &adminpb.ChangeAccessRequest{
		Changes: []*adminpb.AccessChange{granting(user, "", access.Admin)},
	})
	noErrors(t, err)
}

// as opens a client with a new certificate of a CA.
func (r *testNode) as(t *testing.T, ca, user string) *client.Client {
	t.Helper()
	return r.user(t, client.WithCertificate(issued(t, ca, user), ""))
}

func removing(user string) *adminpb.AccessChange {
	return &adminpb.AccessChange{Name: user, What: &adminpb.AccessChange_Remove{Remove: true}}
}

func wantNoAccess(t *testing.T, who string, c *client.Client) {
	t.Helper()
	for name, attempt := range attempts(c) {
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		if err := attempt(ctx); !errors.Is(err, client.ErrDenied) {
			t.Errorf("%s: %s: %v", who, name, err)
		}
		cancel()
	}
	err := tryAccess(t.Context(), c, granting(who, "", access.Admin))
	if !errors.Is(ops.StatusError(err), client.ErrDenied) {
		t.Errorf("%s becomes an administrator: %v", who, err)
	}
}

func TestANewClusterAdmitsOnlyRootWhoseEntryIsOrdinary(t *testing.T) {
	t.Parallel()
	ca, cfg := newCA(t), testConfig(t)
	cfg.Certs = issued(t, ca, certs.NodeName)
	stableLeases(&cfg)
	r := run(t, cfg)
	wantNoAccess(t, "ann", r.as(t, ca, "ann"))
	root := r.as(t, ca, "root")
	if err := tryAccess(t.Context(), root, removing("root")); err == nil {
		t.Fatal("the last administrator was removed")
	}
	if !r.n.s.untouched() {
		t.Error("the first list keeps a new cluster from yielding to an older one")
	}
	changeAccess(t, root, granting("ann", "", access.Admin), removing("root"))
	if r.n.s.untouched() {
		t.Error("a cluster with users would yield to an older one")
	}
	r.end()
	r = run(t, cfg)
	wantNoAccess(t, "root", r.as(t, ca, "root"))
	if l := r.n.defaultAccess(version.Newest); len(l.GetEntries()) != 1 || l.Entries[0].GetName() != "ann" {
		t.Errorf("a recovery that loses the list would continue with %v", l)
	}
}

func TestAClusterThatEnablesTLSAdmitsOnlyRoot(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	secure := func(r *testNode) *testNode {
		r.end()
		cfg := r.cfg
		cfg.Certs, cfg.Plaintext = issued(t, ca, certs.NodeName), true
		return run(t, cfg)
	}
	// The first node keeps the only replicas, so it stays the placement driver.
	nodes := startCluster(t, 2, stableLeases, func(cfg *Config) { cfg.ReplicationFactor = 1 })
	guard := secure(nodes[1]).n.s.auth.Guard
	if guard.Of("ann").Any() || guard.Of("root").Global()&access.Admin == 0 {
		t.Errorf("under a driver without TLS, ann has %+v, and root %+v", guard.Of("ann"), guard.Of("root"))
	}
	first := secure(nodes[0])
	wantNoAccess(t, "ann", first.as(t, ca, "ann"))
	shown, err := ops.Call(t.Context(), first.as(t, ca, "root"), adminpb.AccessClient.ShowAccess,
		&adminpb.ShowAccessRequest{})
	if !proto.Equal(shown.GetList(), access.First()) {
		t.Errorf("the list is %v: %v", shown.GetList(), err)
	}
}

func TestAnOpenClusterIsNotFinalizedAndGivesRootNothing(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	nodes := startCluster(t, 2, stableLeases, func(cfg *Config) {
		cfg.Certs = issued(t, ca, certs.NodeName)
		cfg.Newest, cfg.ReplicationFactor = version.ClosedAccess-1, 1
	})
	for i, r := range nodes {
		r.end()
		cfg := r.cfg
		cfg.Newest = version.ClosedAccess
		nodes[i] = run(t, cfg)
	}
	ann := nodes[0].as(t, ca, "ann")
	_, err := ann.Put(t.Context(), []byte("k"), nil)
	noErrors(t, err)
	nodes[1].as(t, ca, "cron")
	for _, r := range nodes {
		_, err := r.n.admin.Finalize(t.Context(), &adminpb.FinalizeRequest{})
		if err == nil || !strings.Contains(err.Error(), `["ann" "cron"]`) {
			t.Fatalf("finalizing without a list: %v", err)
		}
	}
	scraper := granting("prometheus", "", access.Metrics)
	if err := tryAccess(t.Context(), ann, scraper); err == nil || !strings.Contains(err.Error(), "finalize") {
		t.Fatalf("a permission that the previous release lacks: %v", err)
	}
	changeAccess(t, ann, granting("cron", "k", access.Read))
	_, err = nodes[1].n.admin.Finalize(t.Context(), &adminpb.FinalizeRequest{})
	noErrors(t, err)
	changeAccess(t, ann, scraper)
	wantNoAccess(t, "root", nodes[0].as(t, ca, "root"))
}

func TestAnOpenClientIsDeniedAfterEachKindOfRevocation(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read | access.Write})
	splitAt(t, root, "a/m")
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	noErrors(t, scanAll(ctx, ann, "a/"))
	changeAccess(t, root, removing("ann"))
	_, err := ann.Atomic(ctx, []client.Op{client.PutOp([]byte("a/a"), nil), client.PutOp([]byte("a/z"), nil)})
	if !errors.Is(err, client.ErrDenied) {
		t.Errorf("a batch over the cached ranges: %v", err)
	}

	changeAccess(t, root, granting("ann", "a/", access.Read))
	noErrors(t, scanAll(ctx, ann, "a/"))
	own := issued(t, r.cfg.Certs, "ann") // without the node's list of revoked keys
	open := r.user(t, client.WithCertificate(own, ""))
	noErrors(t, scanAll(ctx, open, "a/"))
	_, err = certs.Revoke(r.cfg.Certs, []string{filepath.Join(own, "client.ann.crt")})
	noErrors(t, err)
	for err == nil { // until the node has closed the connection
		err = scanAll(ctx, open, "a/")
	}
	if !errors.Is(err, client.ErrDenied) {
		t.Errorf("an open client with a revoked certificate: %v", err)
	}
	_, err = client.Open(ctx, []string{r.cfg.Listen}, client.WithCertificate(own, ""))
	if !errors.Is(err, client.ErrDenied) {
		t.Errorf("a new client with a revoked certificate: %v", err)
	}
}
