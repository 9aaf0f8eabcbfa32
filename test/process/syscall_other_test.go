//go:build !linux

package process

import (
	"errors"
	"os"
)

func enterNamespace(*os.File) error { return errors.ErrUnsupported }

func openTAP(string) (*os.File, error) { return nil, errors.ErrUnsupported }

func mountTmpfs(string, string) error { return errors.ErrUnsupported }

func detachMount(string) error { return errors.ErrUnsupported }
