package cli

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
)

// Session is the state that the commands of one flotilla shell share: the global flags, the target
// and the connection. The target is resolved once, so that a context that changes in another
// terminal cannot redirect the session. It is not safe for concurrent use.
type Session struct {
	app    *App
	target endpoints.Target
	client *client.Client // nil until a connection succeeds
}

// NewSession returns a session for the cluster that a selects. It does not connect.
func NewSession(a *App) (*Session, error) {
	target, err := a.Target()
	if err != nil {
		return nil, err
	}
	return &Session{app: a, target: target}, nil
}

// Target returns the session's cluster.
func (s *Session) Target() endpoints.Target { return s.target }

// NewApp returns the App for one command of the session.
func (s *Session) NewApp(interactive bool) *App {
	return &App{
		Stdin: noInput{interactive}, Stdout: s.app.Stdout, Stderr: s.app.Stderr,
		Timeout: s.app.Timeout, output: s.app.output, session: s,
	}
}

// Client returns the session's client, and connects if necessary.
func (s *Session) Client(ctx context.Context) (_ *client.Client, err error) {
	if s.client == nil {
		s.client, err = s.app.open(ctx, s.target)
	}
	return s.client, err
}

// Close closes the connection. A later command would open a new one.
func (s *Session) Close() error {
	c := s.client
	if s.client = nil; c == nil {
		return nil
	}
	return c.Close()
}

// noInput is the standard input of a session's commands. The real one supplies the commands.
type noInput struct{ interactive bool }

// Read implements io.Reader.
func (noInput) Read([]byte) (int, error) {
	return 0, errors.New("commands cannot read standard input in flotilla shell: name a file, or run the command outside the shell")
}

// InSession reports whether the command runs in flotilla shell.
func (a *App) InSession() bool { return a.session != nil }
