package readonly

import (
	"errors"
	"io/fs"
	"strings"
	"syscall"
	"testing"
)

func TestOnlyAReadOnlyPathIsBlamedOnTheSandbox(t *testing.T) {
	t.Parallel()
	path := &fs.PathError{Op: "open", Path: "data", Err: syscall.EROFS}
	for cause, want := range map[error]int{path: 1, errors.New(path.Error()): 1, syscall.EIO: 0} {
		err := Explain(Explain(cause))
		if !errors.Is(err, cause) || strings.Count(err.Error(), "ReadWritePaths") != want {
			t.Errorf("%v is explained as: %v", cause, err)
		}
	}
}
