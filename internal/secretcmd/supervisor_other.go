//go:build !linux && !darwin

package secretcmd

import (
	"context"
	"os/exec"
)

func runSupervised(ctx context.Context, cmd *exec.Cmd, _ Leftovers) error {
	return runDirectly(ctx, cmd)
}
