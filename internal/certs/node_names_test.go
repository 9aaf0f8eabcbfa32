package certs

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const serverAuth, clientAuth = x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth

// issueNamed writes a certificate for the host db1 to node.crt in a new directory.
func issueNamed(t *testing.T, a *CA, name string, usages ...x509.ExtKeyUsage) (dir string) {
	t.Helper()
	dir = t.TempDir()
	check(t, a.issue(dir, nodeFile, &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, DNSNames: []string{"db1"}, ExtKeyUsage: usages,
	}, 10))
	return dir
}

func listNodes(t *testing.T, i *Identity, lines string) {
	t.Helper()
	check(t, writeFile(filepath.Join(i.dir, nodesFile), []byte(lines), 0o644))
	reload(i)
}

func TestOnlyAServerCertificateWithANodesNameIsANodes(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	both := []x509.ExtKeyUsage{serverAuth, clientAuth}
	for _, c := range []struct {
		own, listed, name string
		usages            []x509.ExtKeyUsage
		want              string
	}{
		{"control-1", "", "control-1", both, NodeName},
		{"control-1", "", "control-1", both[1:], "control-1"},
		{"control-1", "", "control-1", nil, "control-1"},
		{"control-1", "", "control-2", both, "control-2"},
		{"control-1", "# nodes\n\n control-* \n", "control-2", both, NodeName},
		{"control-1", "control-*", "control-2", both[1:], "control-2"},
		{"control-1", "control-*", "system:backup", both, "system:backup"},
		{"control-1", "", NodeName, both, Unnamed},
		{"control-1", NodeName, NodeName, both, NodeName},
		{"control-1", "", "", both, Unnamed},
		{"", "", "", both, NodeName}, // both are named after their host
		{"", "", "", both[1:], Unnamed},
		{NodeName, "", NodeName, nil, NodeName},
		{NodeName, "", NodeName, both[1:], Unnamed},
		{NodeName, "", "ann", both, "ann"},
	} {
		server := must(LoadNode(issueNamed(t, a, c.own, both...)))(t)
		if c.listed != "" {
			listNodes(t, server, c.listed)
		}
		client := must(LoadClient(issueNamed(t, a, c.name, c.usages...), ""))(t)
		listNodes(t, client, "*")
		who, called, heard := handshake(t, client.Credentials(false, nil), server.Credentials(false, nil), "db1")
		if called != nil || heard != nil || who.Name != c.want {
			t.Errorf("%+v: the peer is %q, %v, %v", c, who.Name, called, heard)
		}
	}
}

func TestAClientAcceptsOnlyServersWithANodesName(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	server := must(LoadNode(issueNamed(t, a, "control-1", serverAuth, clientAuth)))(t)
	dial := func(client, server *Credentials) error {
		_, called, _ := handshake(t, client, server, "db1")
		return called
	}
	ann, served := user(t, a, "ann"), server.Credentials(false, nil)
	err := dial(ann.Credentials(false, nil), served)
	if err == nil || !strings.Contains(err.Error(), nodesFile) {
		t.Errorf("an unlisted server: %v", err)
	}
	check(t, os.WriteFile(filepath.Join(a.dir, nodesFile), []byte("control-1"), 0o644))
	check(t, dial(user(t, a, "bob").Credentials(false, nil), served)) // bob got a copy of the file

	token, err := NewUserToken(a.dir)
	check(t, err, dial(token.Credentials(), knowing(server, token)))
	if dial(token.Credentials(), knowing(server)) == nil {
		t.Error("a client with a token accepted a server that does not know the token")
	}
}

func TestRemovingANodesNameClosesItsConnections(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	one := must(LoadNode(issueNamed(t, a, "control-1", serverAuth, clientAuth)))(t)
	two := must(LoadNode(issueNamed(t, a, "control-2", serverAuth, clientAuth)))(t)
	listNodes(t, one, "control-2")
	listNodes(t, two, "control-1")
	rekeyed := make(chan struct{})
	one.SetHooks(Hooks{NodeDistrusted: func() { close(rekeyed) }})
	_, far := connect(t, two, one)
	for _, damaged := range []string{"", "control-["} {
		listNodes(t, one, damaged)
		if c := one.Condition(time.Now()); far.closed.Load() || !strings.Contains(c.Reload, nodesFile) {
			t.Errorf("with %q: closed is %v, %+v", damaged, far.closed.Load(), c)
		}
	}
	listNodes(t, one, "control-3")
	if !far.closed.Load() {
		t.Fatal("the connection is still open")
	}
	<-rekeyed
}

func TestARunningNodeChangesItsNameOnlyIfTheOldOneIsListed(t *testing.T) {
	t.Parallel()
	a := newCA(t)
	running := must(LoadNode(issueNamed(t, a, NodeName)))(t)
	renamed := issueNamed(t, a, "control-1", serverAuth, clientAuth)
	for _, file := range []string{"node.crt", "node.key"} {
		check(t, os.Rename(filepath.Join(renamed, file), filepath.Join(running.dir, file)))
	}
	reload(running)
	if c := running.Condition(time.Now()); !strings.Contains(c.Reload, "first list both names") {
		t.Errorf("before the name is listed: %+v", c)
	}
	listNodes(t, running, "node\ncontrol-1")
	if name := running.state().nodeName; name != "control-1" {
		t.Errorf("the node's name is %q", name)
	}
}
