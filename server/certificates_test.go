package server

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// addToken gives ann a token that pins the first CA in dir.
func addToken(t *testing.T, root *client.Client, dir string) string {
	t.Helper()
	token, err := certs.NewUserToken(dir)
	noErrors(t, err)
	hash := token.Hash()
	changeAccess(t, root, &adminpb.AccessChange{
		Name: "ann", What: &adminpb.AccessChange_AddToken{AddToken: &metapb.AccessToken{
			Hash: hash[:], ExpiresMillis: time.Now().Add(time.Hour).UnixMilli(),
		}},
	})
	return token.String()
}

func TestALoginTokenOverridesTheCertificateAtTheEtcdPort(t *testing.T) {
	t.Parallel()
	u := securedEtcd(t)
	u.changeGrant(t, "orders", access.Read, false)
	token := addToken(t, u.root, u.cfg.Certs)
	noErrors(t, putAs(t, u.conn(t, "root", "orders.keyspace"), t.Context()))
	root := u.conn(t, "root")
	for _, key := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		for value, want := range map[string]codes.Code{
			token: codes.PermissionDenied, certs.Bearer + token: codes.PermissionDenied,
			"wrong": codes.Unauthenticated,
		} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), key, value)
			if err := putAs(t, root, ctx); status.Code(err) != want {
				t.Errorf("a put with %s=%.20s: %v, want %v", key, value, err, want)
			}
		}
		ctx := metadata.AppendToOutgoingContext(t.Context(), key, token)
		if r, err := pb.NewKVClient(root).Range(ctx, &pb.RangeRequest{Key: []byte("k")}); r.GetCount() != 1 {
			t.Errorf("ann cannot read ann's own keyspace: %v, %v", r, err)
		}
	}
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: u.httpTLS(t, "root")}}
	defer web.CloseIdleConnections()
	for _, header := range []string{"Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization"} {
		for value, want := range map[string]int{token: http.StatusForbidden, "wrong": http.StatusUnauthorized} {
			req, err := http.NewRequest(http.MethodPost, "https://"+u.cfg.Etcd+"/v3/kv/put",
				strings.NewReader(`{"key":"aw=="}`))
			noErrors(t, err)
			req.Header.Set(header, value)
			resp, err := web.Do(req)
			noErrors(t, err)
			if _ = resp.Body.Close(); resp.StatusCode != want {
				t.Errorf("a put with %s: %.20s: %s, want %d", header, value, resp.Status, want)
			}
		}
	}
}

func (u *etcdUsers) httpTLS(t *testing.T, user string) *tls.Config {
	t.Helper()
	config := u.tls(t, user)
	config.NextProtos = nil
	return config
}

// ann's permissions do not change in this test, so each stream below can end only because the node
// closes its connection.
func TestRevocationClosesEtcdConnections(t *testing.T) {
	t.Parallel()
	u := securedEtcd(t)
	u.changeGrant(t, "orders", access.Read, false)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	watch, err := pb.NewWatchClient(u.conn(t, "ann")).Watch(ctx)
	noErrors(t, err)
	noErrors(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")},
	}}))
	_, err = watch.Recv()
	noErrors(t, err)
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: u.httpTLS(t, "ann")}}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+u.cfg.Etcd+"/v3/watch",
		strings.NewReader(`{"create_request":{"key":"aw=="}}`))
	noErrors(t, err)
	resp, err := web.Do(req)
	noErrors(t, err)
	defer func() { _ = resp.Body.Close() }()

	_, err = certs.Revoke(u.cfg.Certs, []string{filepath.Join(u.cfg.Certs, "client.ann.crt")})
	noErrors(t, err)
	if _, err := watch.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("the gRPC watch: %v", err)
	}
	if _, err := io.ReadAll(resp.Body); err == nil || ctx.Err() != nil {
		t.Errorf("the JSON watch: %v", err)
	}
	if _, err := web.Get("https://" + u.cfg.Etcd + "/version"); err == nil {
		t.Error("a new connection is accepted")
	}
	noErrors(t, putAs(t, u.conn(t, "root"), ctx))
}

// tlsCluster is three nodes and the administrator root, each with its own certificate directory.
type tlsCluster struct {
	ca, rootDir string
	nodes       []*testNode
	root        *client.Client
}

func newCA(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	_, err := certs.CreateCA(dir, 100)
	noErrors(t, err)
	return dir
}

// issued returns a new directory with a user or node certificate.
func issued(t *testing.T, ca, name string) string {
	t.Helper()
	by, err := certs.OpenCA(ca)
	noErrors(t, err)
	dir := t.TempDir()
	if name == certs.NodeName {
		noErrors(t, by.IssueNode(dir, []string{"127.0.0.1"}, 100))
	} else {
		noErrors(t, by.IssueClient(dir, name, 100))
	}
	return dir
}

func replaceFile(t *testing.T, path string, data []byte) {
	t.Helper()
	noErrors(t, os.WriteFile(path+".new", data, 0o600), os.Rename(path+".new", path))
}

// install replaces a file in dir with the concatenation of that file in other directories.
func install(t *testing.T, dir, file string, from ...string) {
	t.Helper()
	var all []byte
	for _, source := range from {
		data, err := os.ReadFile(filepath.Join(source, file))
		noErrors(t, err)
		all = append(all, data...)
	}
	replaceFile(t, filepath.Join(dir, file), all)
}

func newTLSCluster(t *testing.T) *tlsCluster {
	t.Helper()
	c := &tlsCluster{ca: newCA(t)}
	c.nodes = startCluster(t, 3, stableLeases, func(cfg *Config) {
		cfg.Certs = issued(t, c.ca, certs.NodeName)
	})
	c.nodes[0].healthy(t, 3, 0)
	c.rootDir = issued(t, c.ca, "root")
	c.root = c.nodes[1].user(t, client.WithCertificate(c.rootDir, ""))
	return c
}

// serves waits until a new client connected to r can write.
func (r *testNode) serves(t *testing.T, who string, how client.Option) {
	t.Helper()
	eventually(t, who+" writes with a new client", func(ctx context.Context) error {
		c, err := client.Open(ctx, []string{r.cfg.Listen}, how)
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }()
		_, err = c.Put(ctx, []byte("a/k"), []byte("v"))
		return err
	})
}

// datagramsFlow waits until every node receives new responses to its datagrams.
func datagramsFlow(t *testing.T, nodes []*testNode) {
	t.Helper()
	for _, r := range nodes {
		before := r.n.transport.Metrics().SupportRequestsAnswered
		eventually(t, "datagrams are answered", func(context.Context) error {
			if r.n.transport.Metrics().SupportRequestsAnswered == before {
				return errors.New("no datagram was answered")
			}
			return nil
		})
	}
}

// The steps are those of docs/operate/security.md.
func TestCARotationKeepsTheClusterAndItsTokens(t *testing.T) {
	t.Parallel()
	c, next := newTLSCluster(t), newCA(t)
	changeAccess(t, c.root, granting("ann", "a/", access.Read|access.Write))
	tokens := []string{addToken(t, c.root, c.ca), addToken(t, c.root, next)}
	leaked := issued(t, c.ca, "ann")
	install(t, leaked, "ca.crt", c.ca, next)
	ann := c.nodes[0].user(t, client.WithCertificate(leaked, ""))
	step := func(change func(dir, name, file string)) {
		t.Helper()
		change(c.rootDir, "root", "client.root")
		for _, r := range c.nodes {
			change(r.cfg.Certs, certs.NodeName, "node")
			r.n.s.auth.Identity.Recheck(time.Now())
		}
		for i, r := range c.nodes {
			r.serves(t, "root", client.WithCertificate(c.rootDir, ""))
			r.serves(t, "a token", client.WithToken(tokens[i%2]))
		}
	}
	step(func(dir, _, _ string) { install(t, dir, "ca.crt", c.ca, next) })
	step(func(dir, name, file string) {
		from := issued(t, next, name)
		install(t, dir, file+".key", from)
		install(t, dir, file+".crt", from)
	})
	_, err := ann.Put(t.Context(), []byte("a/k"), nil)
	noErrors(t, err)
	step(func(dir, _, _ string) { install(t, dir, "ca.crt", next) })

	datagramsFlow(t, c.nodes)
	eventually(t, "a client that stayed open writes", func(ctx context.Context) error {
		_, err := c.root.Put(ctx, []byte("a/k"), nil)
		return err
	})
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if _, err := ann.Put(ctx, []byte("a/k"), nil); err == nil {
		t.Error("a client of the old CA can still write")
	}
}

// leaderAndOthers returns a node that leads a range, and the other two.
func (c *tlsCluster) leaderAndOthers(t *testing.T) (leader *testNode, others []*testNode) {
	t.Helper()
	eventually(t, "a node leads a range", func(context.Context) error {
		i := slices.IndexFunc(c.nodes, func(r *testNode) bool { return r.leads() > 0 })
		if i < 0 {
			return errors.New("no such node yet")
		}
		leader, others = c.nodes[i], slices.Delete(slices.Clone(c.nodes), i, i+1)
		return nil
	})
	return leader, others
}

func TestARevokedNodeIsCutOff(t *testing.T) {
	t.Parallel()
	revokeLeader(t, func([]*testNode) {})
}

// The driver may fail before it has told an older member of a new one.
func TestSurvivorsElectALeaderAlthoughOneDoesNotKnowTheOther(t *testing.T) {
	t.Parallel()
	revokeLeader(t, func(others []*testNode) {
		a, b := others[0].n, others[1].n
		noErrors(t, b.registry.Update(append(b.registry.List(), a.s.descriptor(a.self)), nil))
		noErrors(t, a.registry.Update(slices.DeleteFunc(a.registry.List(),
			func(d *metapb.NodeDescriptor) bool { return d.GetNodeId() == uint64(b.self) }), nil))
	})
}

// revokeLeader cuts off the leader, calls then, and waits until the other nodes serve.
func revokeLeader(t *testing.T, then func(others []*testNode)) {
	c := newTLSCluster(t)
	revoked, others := c.leaderAndOthers(t)
	for _, r := range others {
		_, err := certs.Revoke(r.cfg.Certs, []string{filepath.Join(revoked.cfg.Certs, "node.crt")})
		noErrors(t, err)
		r.n.s.auth.Identity.Recheck(time.Now())
	}
	then(others)
	eventually(t, "the others take over", func(context.Context) error {
		if ranges, _ := others[0].n.table.Counts(); others[0].leads()+others[1].leads() < ranges {
			return errors.New("they do not lead every range")
		}
		return nil
	})
	datagramsFlow(t, others)
	others[0].serves(t, "root", client.WithCertificate(c.rootDir, ""))
}

// expireSoon gives a node a certificate that expires in a second or two. It tries again if the
// machine is so slow that the certificate has expired before the node reloads it.
func (r *testNode) expireSoon(t *testing.T, caDir string) {
	t.Helper()
	ca, err := tls.LoadX509KeyPair(filepath.Join(caDir, "ca.crt"), filepath.Join(caDir, "ca.key"))
	noErrors(t, err)
	path := filepath.Join(r.cfg.Certs, "node.crt")
	own, err := tls.LoadX509KeyPair(path, filepath.Join(r.cfg.Certs, "node.key"))
	noErrors(t, err)
	eventually(t, "the node loads a short-lived certificate", func(context.Context) error {
		own.Leaf.NotAfter = time.Now().Add(2 * time.Second)
		der, err := x509.CreateCertificate(rand.Reader, own.Leaf, ca.Leaf, own.Leaf.PublicKey, ca.PrivateKey)
		noErrors(t, err)
		replaceFile(t, path, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
		r.n.s.auth.Identity.Recheck(time.Now())
		if until := r.n.s.auth.Identity.Expires(); until.After(own.Leaf.NotAfter) {
			return fmt.Errorf("its certificate is valid until %v", until)
		}
		return nil
	})
}

func TestANodeWithAnExpiredCertificateIsUnhealthyAndLeadsNothing(t *testing.T) {
	t.Parallel()
	c := newTLSCluster(t)
	expired, others := c.leaderAndOthers(t)
	root := others[0].user(t, client.WithCertificate(c.rootDir, ""))
	reports := func(want bool) {
		t.Helper()
		eventually(t, "the status reflects the certificate", func(ctx context.Context) error {
			return root.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
				reply, err := a.Status(ctx, &adminpb.StatusRequest{})
				problems := fmt.Sprint(reply.GetProblems())
				if err == nil && strings.Contains(problems, "node.crt expired on") != want {
					err = errors.New("the problems are " + problems)
				}
				return err
			})
		})
	}
	expired.expireSoon(t, c.ca)
	reports(true)
	eventually(t, "the node transfers its leaders", func(context.Context) error {
		if n := expired.leads(); n > 0 {
			return fmt.Errorf("it leads %d ranges", n)
		}
		return nil
	})
	others[0].serves(t, "root", client.WithCertificate(c.rootDir, ""))

	by, err := certs.OpenCA(c.ca)
	noErrors(t, err)
	_, _, err = by.Renew(expired.cfg.Certs, 0)
	noErrors(t, err)
	reports(false)
	expired.serves(t, "root", client.WithCertificate(c.rootDir, ""))
}

// A node that forwards a change to the driver must not enforce the caller's redacted view of the
// list.
func TestAccessChangesWorkThroughEveryNode(t *testing.T) {
	t.Parallel()
	c := newTLSCluster(t)
	changeAccess(t, c.root, granting("ann", "a/", access.Admin))
	token := addToken(t, c.root, c.ca)
	id, err := certs.LoadClient(issued(t, c.ca, "ann"), "")
	noErrors(t, err)
	for i, r := range c.nodes {
		r.serves(t, "a token", client.WithToken(token))
		conn, err := rpc.Dial(r.cfg.Listen, grpc.WithTransportCredentials(id.Credentials(false, nil)))
		noErrors(t, err)
		reply, err := adminpb.NewAccessClient(conn).ChangeAccess(t.Context(), &adminpb.ChangeAccessRequest{
			Changes: []*adminpb.AccessChange{granting("bob", fmt.Sprint("a/", i), access.Read)},
		})
		noErrors(t, err, conn.Close())
		if seen := reply.GetList().GetEntries(); len(seen) != 1 || seen[0].GetTokens()[0].GetHash() != nil {
			t.Errorf("ann sees %v", seen)
		}
		if r.n.s.auth.Guard.Of("root").Global()&access.Admin == 0 {
			t.Errorf("node %d no longer has user root", i+1)
		}
	}
}
