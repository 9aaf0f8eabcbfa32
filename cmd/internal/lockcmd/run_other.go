//go:build !linux && !darwin

package lockcmd

import (
	"context"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func checkPlatform() error {
	return cli.Usagef("running a command under a lock needs Linux or macOS: omit the command to hold the lock until interrupted")
}

func supervise(context.Context, int, int, []string) error { return checkPlatform() }

func (l *locker) runCommand(_, _ context.Context, _ *client.Session, _ *recipes.Held) error {
	return checkPlatform()
}
