package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// secret is part of every key and value that the test user may not see.
const secret = "squirrel"

// secured starts a node with TLS. It returns clients for root, an administrator, and for ann, who
// has the given permissions.
func secured(
	t *testing.T, rights map[string]access.Permissions, set ...func(*Config),
) (r *testNode, root, ann *client.Client) {
	t.Helper()
	dir := certificates(t)
	by, err := certs.OpenCA(dir)
	if err == nil {
		err = by.IssueClient(dir, "root", 10)
	}
	if err != nil {
		t.Fatal(err)
	}
	cfg := testConfig(t)
	cfg.Certs = dir
	stableLeases(&cfg)
	for _, f := range set {
		f(&cfg)
	}
	r = run(t, cfg)
	root, ann = r.user(t, client.WithCertificate(dir, "root")), r.user(t, client.WithCertificate(dir, "ann"))
	var changes []*adminpb.AccessChange
	for prefix, rights := range rights {
		changes = append(changes, granting("ann", prefix, rights))
	}
	changeAccess(t, root, changes...)
	return r, root, ann
}

func (r *testNode) user(t *testing.T, how client.Option) *client.Client {
	t.Helper()
	c, err := client.Open(t.Context(), []string{r.cfg.Listen}, how)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func granting(who, prefix string, rights access.Permissions) *adminpb.AccessChange {
	return &adminpb.AccessChange{Name: who, What: &adminpb.AccessChange_Grant{
		Grant: &metapb.AccessGrant{Prefix: []byte(prefix), Rights: uint32(rights)},
	}}
}

func tryAccess(ctx context.Context, c *client.Client, changes ...*adminpb.AccessChange) error {
	return c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
		_, err := a.(adminpb.AccessClient).ChangeAccess(ctx,
			&adminpb.ChangeAccessRequest{Changes: changes})
		return err
	})
}

func changeAccess(t *testing.T, c *client.Client, changes ...*adminpb.AccessChange) {
	t.Helper()
	if err := tryAccess(t.Context(), c, changes...); err != nil {
		t.Fatal(err)
	}
}

// attempts returns every direct and indirect way in which the client API can reach another user's
// key.
func attempts(c *client.Client) map[string]func(context.Context) error {
	own, foreign := []byte("a/own"), []byte("b/"+secret)
	scan := func(start, end string, opts ...client.ScanOption) func(context.Context) error {
		return func(ctx context.Context) error {
			for row, err := range c.Scan(ctx, []byte(start), []byte(end), opts...) {
				if err != nil {
					return err
				}
				if strings.Contains(string(row.Key), secret) {
					return fmt.Errorf("saw %q", row.Key)
				}
			}
			return nil
		}
	}
	txn := func(f func(*client.Tx) error) func(context.Context) error {
		return func(ctx context.Context) error { return c.Txn(ctx, f) }
	}
	only := func(_ any, err error) error { return err }
	return map[string]func(context.Context) error{
		"get":    func(ctx context.Context) error { return only(c.Get(ctx, foreign)) },
		"absent": func(ctx context.Context) error { return only(c.Get(ctx, []byte("b/nothing"))) },
		"put":    func(ctx context.Context) error { return only(c.Put(ctx, foreign, own)) },
		"delete": func(ctx context.Context) error { return only(c.Delete(ctx, foreign)) },
		"add":    func(ctx context.Context) error { return only(c.Add(ctx, foreign, 1)) },
		"compare": func(ctx context.Context) error {
			return only(c.CompareAndSwap(ctx, foreign, []byte("guess"), own))
		},
		"past": func(ctx context.Context) error {
			return only(c.Get(ctx, foreign, client.AtTime(time.Now().Add(-time.Millisecond))))
		},
		"delete range": func(ctx context.Context) error {
			return only(c.DeleteRange(ctx, []byte("a/"), []byte("c")))
		},
		"scan across":         scan("a/", "c"),
		"scan from":           scan("b/", "b0"),
		"scan to the end":     scan("a/", ""),
		"scan from the start": scan("", "a0"),
		"scan in reverse":     scan("a/", "b0", client.Reverse()),
		"scan with a limit":   scan("a/", "c", client.WithLimit(1)),
		"scan for keys":       scan("a/", "c", client.KeysOnly()),
		"batch": func(ctx context.Context) error {
			return c.Batch(ctx, []client.Op{client.GetOp(foreign)})[0].Err
		},
		"atomic": func(ctx context.Context) error {
			return only(c.Atomic(ctx, []client.Op{client.PutOp(own, own), client.PutOp(foreign, own)}))
		},
		"if": func(ctx context.Context) error {
			there := client.Compare(foreign, client.IfExists())
			return only(c.If(there).Then(client.PutOp(own, own)).Run(ctx))
		},
		"transaction reads": txn(func(tx *client.Tx) error { return only(tx.Get(foreign)) }),
		"transaction writes": txn(func(tx *client.Tx) error {
			tx.Put(own, own)
			tx.Put(foreign, own)
			return nil
		}),
		"transaction scans": txn(func(tx *client.Tx) error {
			for _, err := range tx.Scan([]byte("a/"), []byte("c")) {
				if err != nil {
					return err
				}
			}
			return nil
		}),
		"watch": func(ctx context.Context) error {
			for _, err := range c.Watch(ctx, []byte("a/"), []byte("c")) {
				return err
			}
			return nil
		},
		"session": func(ctx context.Context) error {
			s, err := c.NewSession(ctx, 5*time.Second)
			if err != nil {
				return fmt.Errorf("create own session: %w", err)
			}
			if _, err := s.Put(ctx, own, own); err != nil {
				return fmt.Errorf("attach own key: %v", err)
			}
			_, err = s.Put(ctx, foreign, own)
			return errors.Join(err, s.End(ctx))
		},
		"list all sessions": func(ctx context.Context) error {
			for _, err := range c.Sessions(ctx) {
				return err
			}
			return nil
		},
	}
}

// A user with permissions on one prefix cannot reach other keys by any path, and no reply or error
// reveals them.
func TestPermissionsAreEnforcedOnEveryPath(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read | access.Write})
	for _, key := range []string{"b/" + secret, "a0" + secret, "Z" + secret} {
		if _, err := root.Put(t.Context(), []byte(key), []byte(secret)); err != nil {
			t.Fatal(err)
		}
	}
	// Range boundaries are other users' keys, too.
	err := root.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) error {
		_, err := a.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: []byte("\x20a0" + secret)})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for name, attempt := range attempts(ann) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		err := attempt(ctx)
		cancel()
		if name == "atomic" && errors.Is(err, client.ErrCrossRange) {
			continue // lookups are clipped, so ann's keys never share a range with others
		}
		if !errors.Is(err, client.ErrDenied) {
			t.Errorf("%s: %v", name, err)
		} else if text := strings.ReplaceAll(err.Error(), "b/"+secret, ""); strings.Contains(text, secret) {
			t.Errorf("%s leaks the secret: %v", name, err)
		}
	}
	for name, attempt := range attempts(root) {
		if err := attempt(t.Context()); errors.Is(err, client.ErrDenied) {
			t.Errorf("root: %s: %v", name, err)
		}
	}
	if r.log.count("audit: refused") == 0 {
		t.Error("no denial was audited")
	}
	wantRedacted(t, ann)
}

// wantRedacted checks that no admin RPC reveals another user's key to an ordinary user.
func wantRedacted(t *testing.T, ann *client.Client) {
	t.Helper()
	start, end := []byte{0x10}, []byte{0x21}
	calls := map[string]func(context.Context, adminpb.AdminClient) (fmt.Stringer, error){
		"lookup": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.Lookup(ctx, &adminpb.LookupRequest{Start: start, End: end})
		},
		"single lookup": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.Lookup(ctx, &adminpb.LookupRequest{Start: []byte("\x20b"), Reverse: true, Limit: 1})
		},
		"status": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.Status(ctx, &adminpb.StatusRequest{LocalOnly: true})
		},
		"cluster status": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.Status(ctx, &adminpb.StatusRequest{})
		},
		"ranges": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.ListRanges(ctx, &adminpb.ListRangesRequest{Start: start, End: end})
		},
		"range": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.ShowRange(ctx, &adminpb.ShowRangeRequest{Key: []byte("\x20a/own")})
		},
		"explain": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.Explain(ctx, &adminpb.ExplainRequest{Key: []byte("\x20a/own")})
		},
		"operators": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.Operators(ctx, &adminpb.OperatorsRequest{History: true})
		},
		"copy": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.(adminpb.CopiesClient).ReadCopy(ctx, &adminpb.ReadCopyRequest{RangeId: 2, NodeId: 1})
		},
		"access": func(ctx context.Context, a adminpb.AdminClient) (fmt.Stringer, error) {
			return a.(adminpb.AccessClient).ShowAccess(ctx, &adminpb.ShowAccessRequest{})
		},
	}
	for name, call := range calls {
		var reply fmt.Stringer
		err := ann.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) (err error) {
			reply, err = call(ctx, a)
			return err
		})
		if text := fmt.Sprint(reply, err); strings.Contains(text, secret) ||
			strings.Contains(text, "root") {
			t.Errorf("%s leaks: %s", name, text)
		}
	}
}

// The driver searches ranges before their bounds are clipped, so a search would tell the
// administrator of a prefix how a neighbor's key begins.
func TestOnlyAClusterAdministratorMaySearchRanges(t *testing.T) {
	t.Parallel()
	_, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read | access.Admin})
	list := func(c *client.Client, search *adminpb.RangeSearch) error {
		return c.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) error {
			_, err := a.ListRanges(ctx, &adminpb.ListRangesRequest{
				Start: []byte("\x20a/"), End: []byte("\x20a0"), Search: search,
			})
			return err
		})
	}
	search := &adminpb.RangeSearch{Limit: 1, Text: []byte("Z")}
	if err := errors.Join(list(ann, nil), list(root, search)); err != nil {
		t.Fatal(err)
	}
	if err := list(ann, search); !strings.Contains(fmt.Sprint(err), "not a cluster administrator") {
		t.Errorf("a search by the administrator of a prefix: %v", err)
	}
}

// Revocation also applies to tokens and to open watches.
func TestRevokedPermissionsEndImmediately(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read | access.Write})
	token, err := certs.NewUserToken(r.cfg.Certs)
	if err != nil {
		t.Fatal(err)
	}
	hash := token.Hash()
	changeAccess(t, root, &adminpb.AccessChange{
		Name: "ann", What: &adminpb.AccessChange_AddToken{AddToken: &metapb.AccessToken{
			Hash: hash[:], ExpiresMillis: time.Now().Add(time.Hour).UnixMilli(),
		}},
	})
	byToken := r.user(t, client.WithToken(token.String()))
	if _, err := byToken.Put(t.Context(), []byte("a/k"), []byte("v")); err != nil {
		t.Fatal(err)
	}
	if _, err := byToken.Get(t.Context(), []byte("b")); !errors.Is(err, client.ErrDenied) {
		t.Fatalf("a token exceeds its user's permissions: %v", err)
	}
	changeAccess(t, root, &adminpb.AccessChange{
		Name: "ann", What: &adminpb.AccessChange_DropTokens{DropTokens: true},
	})
	if _, err := byToken.Get(t.Context(), []byte("a/k")); !errors.Is(err, client.ErrDenied) {
		t.Errorf("a revoked token: %v", err)
	}
	seen := 0
	for _, err := range ann.Watch(t.Context(), []byte("a/"), []byte("a0")) {
		if err != nil {
			if !errors.Is(err, client.ErrDenied) {
				t.Errorf("the watch ended with %v", err)
			}
			break
		}
		if seen++; seen == 1 {
			changeAccess(t, root, &adminpb.AccessChange{
				Name: "ann", What: &adminpb.AccessChange_Remove{Remove: true},
			})
		}
	}
	if _, err := ann.Get(t.Context(), []byte("a/k")); !errors.Is(err, client.ErrDenied) {
		t.Errorf("a user without permissions: %v", err)
	}
}

// splitAt splits in key order, so later ranges have higher generations. It returns once the
// placement driver knows all of them.
func splitAt(t *testing.T, root *client.Client, keys ...string) {
	t.Helper()
	for _, key := range keys {
		err := root.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) error {
			_, err := a.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: userKey(key)})
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, "the driver to know the ranges", func(ctx context.Context) error {
		return root.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			list, err := a.ListRanges(ctx, &adminpb.ListRangesRequest{Start: userKey("")})
			if n := len(list.GetRanges()); err == nil && n != len(keys)+1 {
				return fmt.Errorf("it knows %d", n)
			}
			return err
		})
	})
}

func scanAll(ctx context.Context, c *client.Client, prefix string, opts ...client.ScanOption) error {
	for _, err := range c.ScanPrefix(ctx, []byte(prefix), opts...) {
		if err != nil {
			return err
		}
	}
	return nil
}

// What a client has cached about forbidden keys must not keep it from their ranges later.
func TestAnOpenClientCanUseANewPermissionAcrossRanges(t *testing.T) {
	t.Parallel()
	_, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read})
	splitAt(t, root, "b/1", "b/2", "x", "y", "z")
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if _, err := ann.Get(ctx, []byte("z")); !errors.Is(err, client.ErrDenied) {
		t.Fatalf("a forbidden key: %v", err)
	}
	changeAccess(t, root, granting("ann", "b/", access.Read))
	if err := scanAll(ctx, ann, "b/"); err != nil {
		t.Fatal(err)
	}
}

// The ranges that a client has cached must not keep it from learning that others are forbidden.
func TestAnOpenClientIsDeniedKeysBesideItsCachedRanges(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t, map[string]access.Permissions{"a/": access.Read, "m/": access.Read})
	splitAt(t, root, "c", "d", "m", "x")
	reverse := r.user(t, client.WithCertificate(r.cfg.Certs, "ann"))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if err := errors.Join(scanAll(ctx, ann, "m/"), scanAll(ctx, reverse, "m/")); err != nil {
		t.Fatal(err)
	}
	changeAccess(t, root, &adminpb.AccessChange{Name: "ann", What: &adminpb.AccessChange_Revoke{
		Revoke: &metapb.AccessGrant{Prefix: []byte("m/"), Rights: uint32(access.Read)},
	}})
	if _, err := ann.Get(ctx, []byte("c/key")); !errors.Is(err, client.ErrDenied) {
		t.Errorf("a get: %v", err)
	}
	if err := scanAll(ctx, reverse, "c/", client.Reverse()); !errors.Is(err, client.ErrDenied) {
		t.Errorf("a reverse scan: %v", err)
	}
}
