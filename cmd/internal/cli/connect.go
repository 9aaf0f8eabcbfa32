package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// openTimeout bounds the initial connection. A node that takes longer to respond is probably down.
const openTimeout = 2 * time.Second

// applyEnvironment fills unset global flags from FLOTILLA_* variables, and validates the result.
func (a *App) applyEnvironment(cmd *cobra.Command) error {
	var fault error
	cmd.Root().PersistentFlags().VisitAll(func(f *pflag.Flag) {
		name := "FLOTILLA_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
		v, set := os.LookupEnv(name)
		if f.Changed && f.Name == "endpoints" && f.Value.String() == "" && fault == nil {
			// Reject an empty --endpoints. It usually comes from an unset shell variable, and using
			// the default instead could select the wrong cluster.
			fault = Usagef("--endpoints is empty: list nodes as host:port, or omit the flag")
		}
		if f.Changed || !set || v == "" || f.Name == "endpoints" {
			// endpoints.Find reads FLOTILLA_ENDPOINTS itself.
			return
		}
		if f.Name == "certs" && a.hasToken() { // a token takes precedence, as in package client
			return
		}
		if err := f.Value.Set(v); err != nil && fault == nil {
			fault = Usagef("%s=%q: %v", name, v, err)
		}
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

// EndpointList returns the node addresses and a description of where they were configured.
func (a *App) EndpointList() (list []string, source string, err error) {
	list, source, err = endpoints.Find(a.endpoints)
	if errors.Is(err, endpoints.ErrNone) {
		return nil, "", Usagef("%v", err)
	}
	return list, source, err
}

// Connect opens a client.
func (a *App) Connect(ctx context.Context) (*client.Client, error) {
	list, source, err := a.EndpointList()
	if err != nil {
		return nil, err
	}
	opts := []client.Option{client.WithOpenTimeout(min(a.Timeout, openTimeout))}
	if dir := endpoints.Certs(a.Certs, source); dir != "" && (a.Certs != "" || !a.hasToken()) {
		opts = append(opts, client.WithCertificate(dir, a.user))
	}
	c, err := client.Open(ctx, list, opts...)
	switch {
	case errors.Is(err, client.ErrInvalid) && strings.Contains(err.Error(), "token"):
		return nil, Usagef("%v (from FLOTILLA_TOKEN)", err)
	case errors.Is(err, client.ErrInvalid):
		return nil, Usagef("%v (from %s)", err, source)
	case errors.Is(err, client.ErrUnavailable):
		return nil, unreachableError{err, source}
	}
	return c, err
}

// unreachableError reports that no endpoint responds.
type unreachableError struct {
	err    error
	source string
}

// Error returns a message that includes the endpoints, the cause and a suggested fix.
func (u unreachableError) Error() string {
	text := u.err.Error()
	if e, ok := errors.AsType[*client.Error](u.err); ok {
		text = "cannot reach the cluster: " + e.Detail
	}
	if strings.Contains(text, "certificate") { // TLS errors already suggest a fix
		return text
	}
	return text + "; start the nodes (scripts/cluster up starts a local cluster), or choose others with --endpoints (these came from " + u.source + ")"
}

// Unwrap returns the client's error, which determines the exit code.
func (u unreachableError) Unwrap() error { return u.err }

// WithClient connects to the cluster and runs f, with --timeout as its deadline.
func (a *App) WithClient(
	ctx context.Context, f func(context.Context, *client.Client) error,
) (err error) {
	c, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	return f(ctx, c)
}

// WithProgress is like WithClient, for commands that may run indefinitely while they make progress.
// f must call keepAlive after each step; its context is cancelled after --timeout without a call.
func (a *App) WithProgress(
	ctx context.Context, f func(ctx context.Context, c *client.Client, keepAlive func()) error,
) (err error) {
	c, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(a.Timeout, func() { cancel(context.DeadlineExceeded) })
	defer timer.Stop()
	return f(ctx, c, func() { timer.Reset(a.Timeout) })
}

// CallAdmin calls an RPC on the first node that responds. method is a method expression of the
// Admin, Access or Copies service, such as adminpb.AdminClient.Status.
func CallAdmin[Service, Request, Reply any](
	ctx context.Context, c *client.Client,
	method func(Service, context.Context, Request, ...grpc.CallOption) (Reply, error), r Request,
) (reply Reply, err error) {
	err = c.Admin(ctx, func(ctx context.Context, admin adminpb.AdminClient) (err error) {
		reply, err = method(admin.(Service), ctx, r) // admin implements all three services
		return err
	})
	return reply, AdminError(err)
}

// hasToken reports whether FLOTILLA_TOKEN is set. A token takes precedence over any certificate
// that was not selected with --certs.
func (a *App) hasToken() bool { return os.Getenv("FLOTILLA_TOKEN") != "" }

// ConnectTo opens a client for one endpoint, using the credentials from the global flags.
func (a *App) ConnectTo(ctx context.Context, endpoint string) (*client.Client, error) {
	one := *a
	one.endpoints = endpoint
	if _, source, err := a.EndpointList(); err == nil && !a.hasToken() {
		one.Certs = endpoints.Certs(a.Certs, source) // a profile's certificates still apply
	}
	return one.Connect(ctx)
}

// ErrOlderRelease is the result of AdminError for a call that the node does not know.
var ErrOlderRelease = errors.New("the responding node runs an older release that does not support this command")

// AdminError converts a gRPC error to the client or usage error that determines the exit code.
func AdminError(err error) error {
	s, ok := status.FromError(err)
	if err == nil || !ok {
		return err
	}
	kind := fmt.Errorf("%s", s.Message())
	switch s.Code() {
	case codes.NotFound:
		detail := strings.TrimPrefix(s.Message(), "refused: ")
		return &client.Error{Verb: "query the cluster", Kind: client.ErrNotFound, Detail: detail}
	case codes.Aborted:
		return &client.Error{Verb: "query the cluster", Kind: client.ErrConflict, Detail: s.Message()}
	case codes.Unavailable, codes.DeadlineExceeded:
		return &client.Error{
			Verb: "query the cluster", Kind: client.ErrUnavailable, Detail: s.Message(),
		}
	case codes.InvalidArgument:
		return Usagef("%s", s.Message())
	case codes.PermissionDenied, codes.Unauthenticated:
		return &client.Error{Verb: "query the cluster", Kind: client.ErrDenied, Detail: s.Message()}
	case codes.Unimplemented:
		return ErrOlderRelease
	}
	return kind
}
