package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/netdial"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/ops"
)

// openTimeout bounds the initial connection, unless the user has set --timeout or DNS is slow. A
// node that takes longer to respond is probably down. It allows for roundtrip.FirstCall round trips
// at the longest supported distance.
const openTimeout = 2 * time.Second

// applyEnvironment fills unset global flags from FLOTILLA_* variables, and validates the result.
func (a *App) applyEnvironment(cmd *cobra.Command) error {
	var fault error
	cmd.Root().PersistentFlags().VisitAll(func(f *pflag.Flag) {
		fault = cmp.Or(fault, a.applyVariable(f))
	})
	switch {
	case fault != nil:
		return fault
	case a.output != "table" && a.output != "json":
		return Usagef("--output %q: the supported formats are table and json", a.output)
	case a.Timeout <= 0:
		return Usagef("--timeout %v: the timeout must be positive", a.Timeout)
	}
	return nil
}

func (a *App) applyVariable(f *pflag.Flag) error {
	name := "FLOTILLA_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
	v := os.Getenv(name)
	if f.Name == "timeout" {
		a.timeoutSet = f.Changed || v != ""
	}
	switch {
	case f.Changed || v == "" || a.session != nil:
		return nil
	case f.Name == "endpoints" || f.Name == "context" || f.Name == "user":
		return nil // endpoints.Resolve reads these variables
	case f.Name == "certs" && os.Getenv(endpoints.TokenVariable) != "":
		return nil // a token takes precedence, as in package client
	}
	if f.Name == "certs" {
		a.envCerts = v
	}
	if err := f.Value.Set(v); err != nil {
		return Usagef("%s=%q: %v", name, v, err)
	}
	return nil
}

// TargetFlags returns the connection flags that are on the command line.
func (a *App) TargetFlags() endpoints.Flags {
	f := endpoints.Flags{Endpoints: a.endpoints, Context: a.context, User: a.user}
	if a.Certs != a.envCerts {
		f.Certs = a.Certs
	}
	return f
}

// Target returns the addresses and credentials that Connect uses.
func (a *App) Target() (endpoints.Target, error) {
	flags := a.TargetFlags()
	if a.session != nil {
		if flags != (endpoints.Flags{}) {
			return endpoints.Target{}, Usagef("a shell keeps one connection: pass --endpoints, --context, --certs and --user to flotilla shell itself")
		}
		return a.session.target, nil
	}
	return endpoints.Resolve(flags)
}

// EndpointList returns the node addresses and a description of where they were configured.
func (a *App) EndpointList() (list []string, source string, err error) {
	t, err := a.Target()
	return t.Endpoints, t.Source, err
}

// Connect opens a client, which the caller must close.
func (a *App) Connect(ctx context.Context) (*client.Client, error) {
	t, err := a.Target()
	if err != nil {
		return nil, err
	}
	return a.open(ctx, t)
}

// Acquire is like Connect, but reuses the connection of flotilla shell. The caller must call
// release instead of closing the client. An observer (ops.AsObserver) gets its own connection.
func (a *App) Acquire(ctx context.Context) (c *client.Client, release func() error, err error) {
	t, err := a.Target()
	if err != nil {
		return nil, nil, err
	}
	if a.session != nil && ops.OpenOptions(ctx) == nil {
		c, err = a.session.Client(ctx)
		return c, func() error { return nil }, err
	}
	c, err = a.open(ctx, t)
	return c, c.Close, err
}

func (a *App) open(ctx context.Context, t endpoints.Target) (*client.Client, error) {
	if a.timeoutSet {
		return a.openWithin(ctx, t, a.Timeout)
	}
	return a.openIfRunning(ctx, t)
}

// openIfRunning gives up soon if no node responds, but waits for slow DNS until --timeout.
func (a *App) openIfRunning(ctx context.Context, t endpoints.Target) (*client.Client, error) {
	c, err := a.openWithin(ctx, t, min(a.Timeout, openTimeout))
	if errors.Is(err, client.ErrUnavailable) && a.Timeout > openTimeout && ctx.Err() == nil &&
		slices.ContainsFunc(t.Endpoints, netdial.Slow) {
		return a.openWithin(ctx, t, a.Timeout-openTimeout)
	}
	return c, err
}

func (a *App) openWithin(
	ctx context.Context, t endpoints.Target, limit time.Duration,
) (*client.Client, error) {
	last, dialer := &lastErrors{byEndpoint: map[string]error{}}, a.newDialer()
	opts := append(ops.OpenOptions(ctx), ops.PrefetchOption(ctx), client.WithOpenTimeout(limit),
		client.WithDialOptions(grpc.WithContextDialer(dialer.Dial)),
		client.WithDialOptions(grpc.WithChainUnaryInterceptor(last.record)))
	if t.Token != "" {
		opts = append(opts, client.WithToken(t.Token))
	} else if t.Certs != "" {
		opts = append(opts, client.WithCertificate(t.Certs, t.User))
	}
	c, err := client.Open(ctx, t.Endpoints, opts...)
	fromVariable := t.Token != "" && t.Token == os.Getenv(endpoints.TokenVariable)
	switch {
	case err != nil && t.Borrowed && last.contain(mayLackTLS):
		t.Certs, t.Borrowed = "", false
		return a.open(ctx, t)
	case errors.Is(err, client.ErrInvalid) && fromVariable && !isUserToken(t.Token):
		return nil, Usagef("%v (from FLOTILLA_TOKEN)", err)
	case errors.Is(err, client.ErrInvalid):
		return nil, Usagef("%v (from %s)", err, t.Source)
	case errors.Is(err, client.ErrUnavailable):
		roundTrip := time.Duration(dialer.quickest.Load())
		return nil, unreachableError{err, t, last.contain(isAboutCredentials), roundTrip}
	case err != nil && t.Origin != endpoints.FromList:
		return nil, fmt.Errorf("%w %s", err, provenance(t))
	}
	return c, err
}

func isUserToken(text string) bool {
	token, err := certs.ParseToken(text)
	return err == nil && !token.ForJoin()
}

// provenance tells the user where the endpoints came from.
func provenance(t endpoints.Target) string {
	text := "(the endpoints came from " + t.Source + ")"
	if t.Note != "" && t.Token == "" && t.Certs == "" {
		text += "; " + t.Note
	}
	return text
}

// unreachableError reports that no endpoint responds.
type unreachableError struct {
	err    error
	target endpoints.Target
	// refused means that a node is running, and err says how to correct the credentials.
	refused bool
	// roundTrip is that to the nearest endpoint that has accepted a connection, or 0.
	roundTrip time.Duration
}

// Error returns a message that includes the endpoints, the cause and a suggested fix.
func (u unreachableError) Error() string {
	text := u.err.Error()
	if e, ok := errors.AsType[*client.Error](u.err); ok {
		text = "cannot reach the cluster: " + e.Detail
	}
	if u.refused {
		return text + " " + provenance(u.target)
	}
	if u.roundTrip > roundtrip.TooLong {
		return fmt.Sprintf("%s; the round trip of %v is longer than the %v that Flotilla supports: run this command closer to the cluster %s",
			text, u.roundTrip.Round(time.Millisecond), roundtrip.Supported, provenance(u.target))
	}
	start := "start the nodes"
	switch origin := u.target.Origin; {
	case origin == endpoints.FromLocalNode:
		start = "check the node with systemctl status flotilla-node"
	case u.target.Context != "":
	case endpoints.InCheckout():
		start += " (scripts/cluster up starts a local cluster)"
	case origin == endpoints.FromDefault:
		start += " (flotilla demo starts a local cluster)"
	}
	return text + "; " + start + ", or choose a cluster with --endpoints or flotilla context " + provenance(u.target)
}

// Unwrap returns the client's error, which determines the exit code.
func (u unreachableError) Unwrap() error { return u.err }

// WithClient connects to the cluster and runs f, with --timeout as its deadline.
func (a *App) WithClient(
	ctx context.Context, f func(context.Context, *client.Client) error,
) (err error) {
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, release()) }()
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	return f(ctx, c)
}

// WithProgress is like WithClient, for commands that may run indefinitely while they make progress.
// f must call keepAlive after each step; its context is cancelled after --timeout without a call.
func (a *App) WithProgress(
	ctx context.Context, f func(ctx context.Context, c *client.Client, keepAlive func()) error,
) (err error) {
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, release()) }()
	ctx, keepAlive, cancel := ctxtime.WithIdleTimeout(ctx, a.Timeout)
	defer cancel()
	return f(ctx, c, keepAlive)
}

// ConnectTo opens a client for one node of the target cluster, with the target's credentials.
func (a *App) ConnectTo(ctx context.Context, endpoint string) (*client.Client, error) {
	t, err := a.Target()
	if err != nil {
		return nil, err
	}
	t.Endpoints = []string{endpoint}
	return a.openIfRunning(ctx, t)
}

// ConnectOther opens a client of a second cluster, which the caller must close. name is a context,
// or a list of addresses that take this command's credentials.
func (a *App) ConnectOther(ctx context.Context, name string) (*client.Client, error) {
	t, err := a.Target()
	if strings.Contains(name, ":") {
		t.Endpoints, t.Source, t.Origin = strings.Split(name, ","), "--from", endpoints.FromList
	} else {
		t, err = endpoints.Resolve(endpoints.Flags{Context: name})
	}
	if err != nil {
		return nil, err
	}
	return a.open(ctx, t)
}
