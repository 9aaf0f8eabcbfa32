// Package readonly explains a write to a read-only file system. The packaged services see almost
// every path as read-only, so the cause is more often their sandbox than a disk.
package readonly

import (
	"fmt"
	"strings"
	"syscall"
)

const remedy = "a systemd service can write only to its own directories, so add this one to ReadWritePaths with \"systemctl edit\"; if it is read-only outside the service too, check its mount options and the kernel log (dmesg)"

// Is reports whether a read-only file system caused err. It compares text, because some layers
// keep only an error's message.
func Is(err error) bool {
	return err != nil && strings.Contains(err.Error(), syscall.EROFS.Error())
}

// Explain adds the remedy to such an error, once. It returns other errors unchanged.
func Explain(err error) error {
	if !Is(err) || strings.Contains(err.Error(), remedy) {
		return err
	}
	return fmt.Errorf("%w: %s", err, remedy)
}
