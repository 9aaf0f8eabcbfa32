package clitest

import (
	"context"
	"io"
	"net"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/rootcmd"
)

// Command is one run of flotilla.
type Command struct {
	Args           []string
	Stdin          io.Reader
	Stdout, Stderr io.Writer
	// Dial connects to a node.
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// Run runs the command, and returns its exit code.
func (c Command) Run(ctx context.Context) int {
	return rootcmd.Execute(ctx, &cli.App{
		Stdin: c.Stdin, Stdout: c.Stdout, Stderr: c.Stderr,
		Dial: c.Dial,
	}, c.Args)
}
