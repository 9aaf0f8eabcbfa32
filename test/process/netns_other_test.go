//go:build !linux

package process

import (
	"errors"
	"os"
)

func enterNamespace(*os.File) error { return errors.ErrUnsupported }
