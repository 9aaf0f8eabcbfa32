// Package endpoints finds node addresses and credentials, so that the command-line tools and
// client.OpenProfile all use the same cluster. The first of these sources that is set wins:
//
//  1. --endpoints or --context
//  2. FLOTILLA_ENDPOINTS
//  3. FLOTILLA_CONTEXT
//  4. the file .cluster/endpoints in the working directory or its nearest ancestor
//  5. the current context
//  6. the settings of a packaged node on this machine
//  7. 127.0.0.1:7001
//
// Sources 3 to 6, and --context, can also supply credentials. Each source returns its addresses and
// credentials as one Target, and only the winning source is read, so stored credentials never reach
// addresses from another source. The exception is a list of addresses without any credentials,
// which borrows the packaged node's certificate. A client shows that only to a server that has
// proved to be a node of the same cluster.
package endpoints

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Environment variables.
const (
	Variable        = "FLOTILLA_ENDPOINTS"
	ContextVariable = "FLOTILLA_CONTEXT"
	CertsVariable   = "FLOTILLA_CERTS"
	UserVariable    = "FLOTILLA_USER"
	TokenVariable   = "FLOTILLA_TOKEN"
	// InheritedVariable repeats Variable if flotilla lock has set that for its command. A context
	// that the command selects then takes precedence.
	InheritedVariable = "FLOTILLA_LOCK_ENDPOINTS"
)

// Default is the address used if no source is set.
const Default = defaults.Listen

// UsageError reports a setting that the user must correct.
type UsageError struct{ text string }

// Error implements error.
func (e UsageError) Error() string { return e.text }

func usagef(format string, args ...any) error { return UsageError{fmt.Sprintf(format, args...)} }

// Flags holds the values given on the command line; "" means that a flag is absent.
type Flags struct{ Endpoints, Context, Certs, User string }

// Origin is the kind of source that supplied the addresses.
type Origin int

// The origins.
const (
	FromList           Origin = iota // --endpoints or FLOTILLA_ENDPOINTS
	FromNamedContext                 // --context or FLOTILLA_CONTEXT
	FromProfile                      // .cluster/endpoints
	FromCurrentContext               // flotilla context use
	FromLocalNode
	FromDefault
)

// Target is a cluster's addresses and the credentials to use there.
type Target struct {
	Endpoints []string
	Origin    Origin
	Source    string // describes the origin, for messages
	Context   string // the context's name, if the addresses came from one

	Token       string // takes precedence over Certs
	Certs, User string
	// Borrowed means that Certs is only a guess: the addresses may belong to another cluster.
	Borrowed bool

	// Note explains why a source that the user may expect to apply was skipped.
	Note string

	atDefault bool // the packaged node also listens on Default
}

// Resolve returns the target that the flags, the environment and the files select.
func Resolve(f Flags) (Target, error) { return resolve(f, localNode{nodeEnvFile, nodeCerts}) }

func resolve(f Flags, node localNode) (Target, error) {
	if list := os.Getenv(Variable); list != "" && list == os.Getenv(InheritedVariable) &&
		f.Endpoints == "" {
		f.Context = cmp.Or(f.Context, os.Getenv(ContextVariable))
	}
	t, err := find(f, node)
	if err != nil {
		return Target{}, err
	}
	if len(t.Endpoints) == 0 {
		return Target{}, usagef("%s contains no endpoint", t.Source)
	}
	// Like any flag, --context takes precedence over the environment.
	if f.Context == "" || t.Token == "" && t.Certs == "" {
		if dir := os.Getenv(CertsVariable); dir != "" {
			t.Token, t.Certs, t.User = "", dir, ""
		}
		t.Token = cmp.Or(os.Getenv(TokenVariable), t.Token)
		t.User = cmp.Or(os.Getenv(UserVariable), t.User)
	}
	if f.Certs != "" {
		t.Token, t.Certs, t.User = "", f.Certs, os.Getenv(UserVariable)
	}
	if f.User != "" && t.Token != "" && t.Token != os.Getenv(TokenVariable) {
		return Target{}, usagef("--user selects a certificate, but %s has a token: also pass --certs DIR", t.Source)
	}
	t.User = cmp.Or(f.User, t.User)
	// An empty FLOTILLA_CERTS selects plaintext, as it does for a node.
	if _, set := os.LookupEnv(CertsVariable); !set && t.Origin == FromList && t.Token+t.Certs == "" {
		t.Certs = node.target().Certs
		t.Borrowed = t.Certs != ""
	}
	// Scripts that bring only their credentials rely on reaching this node, and no other.
	if t.atDefault && cmp.Or(f.Certs, os.Getenv(CertsVariable), os.Getenv(TokenVariable)) != "" {
		t.Endpoints = []string{Default}
	}
	if f.Context == "" && f.Certs == "" && t.hasStoredCredentials() {
		if err := cmp.Or(RefuseEmpty(TokenVariable), RefuseEmpty(UserVariable)); err != nil {
			return Target{}, err
		}
	}
	return t, nil
}

// hasStoredCredentials reports whether the credentials come from a file, not the environment.
func (t Target) hasStoredCredentials() bool {
	if t.Token != "" {
		return t.Token != os.Getenv(TokenVariable)
	}
	return t.Certs != "" && t.Certs != os.Getenv(CertsVariable)
}

// RefuseEmpty returns an error if a variable is set but empty, as after FLOTILLA_CONTEXT=$UNSET.
// Taking it as unset would select another cluster, user or backup than the intended one.
func RefuseEmpty(variable string) error {
	if value, set := os.LookupEnv(variable); set && value == "" {
		return usagef("%s is empty: give it a value, or unset it", variable)
	}
	return nil
}

// find returns the target of the first source that is set.
func find(f Flags, node localNode) (Target, error) {
	switch {
	case f.Endpoints != "" && f.Context != "":
		return Target{}, usagef("--endpoints and --context both select a cluster: omit one of them")
	case f.Endpoints != "":
		return Target{Endpoints: split(f.Endpoints), Source: "--endpoints"}, nil
	case f.Context != "":
		return namedContext(f.Context, FromNamedContext, "--context "+f.Context)
	case os.Getenv(Variable) != "":
		return Target{Endpoints: split(os.Getenv(Variable)), Source: Variable}, nil
	}
	if err := cmp.Or(RefuseEmpty(Variable), RefuseEmpty(ContextVariable)); err != nil {
		return Target{}, err
	}
	if name := os.Getenv(ContextVariable); name != "" {
		return namedContext(name, FromNamedContext, ContextVariable+"="+name)
	}
	if t, found, err := profile(); found || err != nil {
		return t, err
	}
	name, err := CurrentContext()
	if err != nil {
		return Target{}, err
	}
	if name != "" {
		return namedContext(name, FromCurrentContext, fmt.Sprintf("the current context %q", name))
	}
	return node.target(), nil
}

func split(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool {
		return r == ',' || r == ' ' || r == '\n' || r == '\r' || r == '\t'
	})
}

// ancestors yields the working directory and the directories above it.
func ancestors(yield func(string) bool) {
	dir, err := os.Getwd()
	for err == nil && yield(dir) && filepath.Dir(dir) != dir {
		dir = filepath.Dir(dir)
	}
}

// profile reads .cluster/endpoints in the working directory or its nearest ancestor. The directory
// "certs" next to it holds the credentials, if it exists.
func profile() (t Target, found bool, err error) {
	for dir := range ancestors {
		path := filepath.Join(dir, ".cluster", "endpoints")
		data, err := textfile.Read(path)
		if errors.Is(err, os.ErrNotExist) || errors.Is(err, os.ErrPermission) {
			continue
		}
		if err != nil {
			return t, false, fmt.Errorf("read the endpoints file: %w", err)
		}
		t = Target{Endpoints: split(string(data)), Origin: FromProfile, Source: path}
		certs := filepath.Join(dir, ".cluster", "certs")
		if info, err := os.Stat(certs); err == nil && info.IsDir() {
			t.Certs = certs
		}
		return t, len(data) > 0, nil
	}
	return t, false, nil
}

// InCheckout reports whether the working directory is in Flotilla's source tree, the only place
// where messages may recommend its scripts.
func InCheckout() bool {
	for dir := range ancestors {
		if exists(filepath.Join(dir, "scripts", "cluster")) &&
			exists(filepath.Join(dir, "cmd", "flotilla-node")) {
			return true
		}
	}
	return false
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
