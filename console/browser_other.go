//go:build !unix

package console

import "os/exec"

func detach(*exec.Cmd) {}
