package endpoints

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// machine is a temporary directory that replaces every source of endpoints.
type machine struct {
	t    *testing.T
	root string
}

func newMachine(t *testing.T) machine {
	m := machine{t, t.TempDir()}
	m.write("project/below/file", "")
	t.Chdir(filepath.Join(m.root, "project", "below"))
	t.Setenv("XDG_CONFIG_HOME", m.root)
	for _, name := range []string{Variable, ContextVariable, CertsVariable, UserVariable, TokenVariable} {
		t.Setenv(name, "") // restores it later
		_ = os.Unsetenv(name)
	}
	return m
}

func (m machine) write(name, text string) {
	m.t.Helper()
	path := filepath.Join(m.root, name)
	err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o600))
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m machine) resolve(f Flags) (Target, error) {
	return resolve(f, localNode{filepath.Join(m.root, "node.env"), filepath.Join(m.root, "certs")})
}

// want checks the target, written as its endpoints followed by the credentials that take effect.
func (m machine) want(f Flags, want string) {
	m.t.Helper()
	t, err := m.resolve(f)
	if t.Token != "" {
		t.Certs, t.User = "", ""
	}
	got := fmt.Sprintln(strings.Join(t.Endpoints, ","), t.Token, strings.TrimPrefix(t.Certs, m.root), t.User)
	if got = strings.Join(strings.Fields(got), " "); err != nil || got != want || t.Source == "" {
		m.t.Errorf("%+v: %q from %q, %v; want %q", f, got, t.Source, err, want)
	}
}

func (m machine) wantError(f Flags, words string) {
	m.t.Helper()
	if _, err := m.resolve(f); err == nil || !strings.Contains(err.Error(), words) ||
		strings.Contains(err.Error(), "secret") {
		m.t.Errorf("%+v: %v, want an error with %q", f, err, words)
	}
}

// Each step adds a source that overrides all earlier ones, and inherits none of their credentials.
func TestPrecedence(t *testing.T) {
	m := newMachine(t)
	t.Setenv(CertsVariable, "") // listed endpoints then borrow no certificate
	m.want(Flags{}, Default)
	m.write("node.env", "FLOTILLA_LISTEN=node:1\n")
	m.write("certs/ca.crt", "")
	m.want(Flags{}, "node:1 /certs")
	m.write("flotilla/contexts/a.json", `{"endpoints": ["a:1"], "token": "secret"}`)
	m.write("flotilla/contexts/b.json", `{"endpoints": ["b:1"], "certs": "/b", "user": "bob"}`)
	m.want(Flags{}, "node:1 /certs")
	m.write("flotilla/current-context", "a\n")
	m.want(Flags{}, "a:1 secret")
	m.write("project/.cluster/endpoints", "p:1,p:2\n")
	m.want(Flags{}, "p:1,p:2")
	m.write("project/.cluster/certs/ca.crt", "")
	m.want(Flags{}, "p:1,p:2 /project/.cluster/certs")
	t.Setenv(ContextVariable, "b")
	m.want(Flags{}, "b:1 /b bob")
	t.Setenv(Variable, "e:1, e:2")
	m.want(Flags{}, "e:1,e:2")
	m.want(Flags{Context: "a"}, "a:1 secret")
	m.want(Flags{Endpoints: "a:1"}, "a:1")
	m.wantError(Flags{Endpoints: "f:1", Context: "a"}, "omit one")
	m.wantError(Flags{Endpoints: " , "}, "contains no endpoint")
}

func TestCredentialsOverrideTheContext(t *testing.T) {
	m := newMachine(t)
	m.write("flotilla/contexts/a.json", `{"endpoints": ["a:1"], "token": "secret"}`)
	m.write("flotilla/contexts/b.json", `{"endpoints": ["b:1"], "certs": "/b", "user": "bob"}`)
	m.write("flotilla/contexts/c.json", `{"endpoints": ["c:1"]}`)
	m.write("flotilla/current-context", "a")
	m.wantError(Flags{User: "ann"}, "has a token")
	m.want(Flags{Certs: "/flag"}, "a:1 /flag")
	m.want(Flags{Context: "b", User: "ann"}, "b:1 /b ann")
	m.want(Flags{Context: "b", Certs: "/flag"}, "b:1 /flag")
	t.Setenv(CertsVariable, "/env")
	m.want(Flags{}, "a:1 /env")
	t.Setenv(TokenVariable, "other")
	m.want(Flags{User: "ann"}, "a:1 other")
	m.want(Flags{Certs: "/flag"}, "a:1 /flag")
	m.want(Flags{Context: "b"}, "b:1 /b bob")
	m.want(Flags{Context: "c"}, "c:1 other")
}

func TestAnEmptyVariableSelectsNoOtherClusterOrUser(t *testing.T) {
	for _, name := range []string{Variable, ContextVariable, TokenVariable, UserVariable} {
		m := newMachine(t)
		m.write("flotilla/contexts/a.json", `{"endpoints": ["a:1"], "certs": "/a", "user": "root"}`)
		m.write("flotilla/current-context", "a")
		t.Setenv(name, "")
		m.wantError(Flags{}, name+" is empty")
		// Nothing takes its place here.
		m.want(Flags{Context: "a"}, "a:1 /a root")
		m.want(Flags{Endpoints: "f:1"}, "f:1")
		t.Setenv(Variable, "e:1")
		t.Setenv(CertsVariable, "/env")
		m.want(Flags{}, "e:1 /env")
	}
}

// Falling back to the next source could send a command to the wrong cluster.
func TestBrokenContextIsAnError(t *testing.T) {
	m := newMachine(t)
	m.write("flotilla/current-context", "a")
	m.wantError(Flags{}, `the current context "a" does not exist`)
	for _, text := range []string{"", `{"token": "secret`, `{}`, `{"endpoints": ["a"]}`, `{"endpoints": 1}`} {
		m.write("flotilla/contexts/a.json", text)
		m.wantError(Flags{}, "a.json is damaged")
	}
	m.write("flotilla/current-context", "../secret")
	m.wantError(Flags{}, "current-context is damaged")
	m.wantError(Flags{Context: "../a"}, "invalid context name")
	m.want(Flags{Endpoints: "f:1"}, "f:1")
}

func TestPackagedNode(t *testing.T) {
	packaged, err := os.ReadFile("../../deploy/node.env")
	unit, unitErr := os.ReadFile("../../deploy/flotilla-node.service")
	if err = errors.Join(err, unitErr); err != nil {
		t.Fatal(err)
	}
	for _, setting := range []string{"EnvironmentFile=-" + nodeEnvFile, CertsVariable + "=" + nodeCerts} {
		if !strings.Contains(string(unit), setting+"\n") {
			t.Errorf("the unit lacks %s", setting)
		}
	}
	m := newMachine(t)
	with := func(settings, want string) {
		t.Helper()
		m.write("node.env", string(packaged)+settings)
		m.want(Flags{}, want)
	}
	with("#FLOTILLA_LISTEN=old:1", Default)
	with("FLOTILLA_LISTEN=old:1\n FLOTILLA_LISTEN = \"n:1\"\r\nFLOTILLA_JOIN=j:1", "n:1")
	with("FLOTILLA_LISTEN=0.0.0.0:9\nFLOTILLA_ADVERTISE=nat:1", "127.0.0.1:9")
	m.write("certs/ca.crt", "")
	with("", Default+" /certs")
	with("FLOTILLA_LISTEN=:9\nFLOTILLA_ADVERTISE=nat:1\nFLOTILLA_JOIN=j:1,\\\nnat:1,j:2", "nat:1,j:1,j:2 /certs")
	with("FLOTILLA_LISTEN=n:1\nFLOTILLA_CERTS=", "n:1")
	with("FLOTILLA_LISTEN=0.0.0.0:7001\nFLOTILLA_ADVERTISE=nat:1\nFLOTILLA_JOIN=j:1", "nat:1,j:1 /certs")
	m.want(Flags{Certs: "/own"}, Default+" /own")
}

func TestListedEndpointsKeepThePackagedCertificates(t *testing.T) {
	m := newMachine(t)
	m.write("node.env", "FLOTILLA_LISTEN=node:1\n")
	m.write("certs/ca.crt", "")
	t.Setenv(Variable, "e:1,e:2")
	t.Setenv(CertsVariable, "")
	m.want(Flags{}, "e:1,e:2")
	if err := os.Unsetenv(CertsVariable); err != nil {
		t.Fatal(err)
	}
	m.want(Flags{}, "e:1,e:2 /certs")
	m.want(Flags{Endpoints: "f:1"}, "f:1 /certs")
	m.want(Flags{Certs: "/own"}, "e:1,e:2 /own")
	t.Setenv(TokenVariable, "token")
	m.want(Flags{}, "e:1,e:2 token")
}
