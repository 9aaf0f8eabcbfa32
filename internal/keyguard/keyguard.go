// Package keyguard keeps store keys and backup keys from other users of the machine. It refuses key
// files that everyone can read, and disables core dumps.
package keyguard

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// CheckFile returns an error if path is a regular file whose mode lets every user read it. A group
// may read it, as with a Kubernetes fsGroup or the ACL of a systemd credential. Like ssh, CheckFile
// ignores the modes of the directories, which do not follow a file that is moved.
func CheckFile(path string) error {
	const readableByOthers = 0o004
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || info.Mode()&readableByOthers == 0 ||
		runtime.GOOS == "windows" { // which reports every file as readable
		return nil
	}
	resolved, err := filepath.EvalSymlinks(path)
	if err == nil {
		resolved, err = filepath.Abs(resolved)
	}
	if err != nil {
		return nil // a descriptor of a deleted file or a memfd has no name that others could open
	}
	mounts, _ := os.ReadFile("/proc/self/mountinfo") // only Linux has containers
	if isContainerSecret(resolved, string(mounts)) {
		return nil
	}
	return fmt.Errorf("every user can read %s (mode %04o): run chmod o= on it, and chown it to the user that needs the key; if its file system has no modes, pass the key through a pipe", resolved, info.Mode().Perm())
}

// isContainerSecret reports whether a container runtime has provided the file. Such a file is
// readable by everyone by default, but is visible only in its container, where chmod fails.
func isContainerSecret(path, mountinfo string) bool {
	// Docker and Podman use /run/secrets. Kubernetes links a volume's files into a directory such
	// as ..2026_05_01_09_30_00.123.
	if strings.HasPrefix(path, "/run/secrets/") || strings.Contains(path, "/..2") {
		return true
	}
	// With another target, or a subPath, the file itself is a mount point. See
	// proc_pid_mountinfo(5).
	const mountPoint = 4
	for line := range strings.Lines(mountinfo) {
		if f := strings.Fields(line); len(f) > mountPoint &&
			strings.ReplaceAll(f[mountPoint], `\040`, " ") == path {
			return true
		}
	}
	return false
}

// DisableCoreDumps keeps a crash from writing this process's keys and values to a disk. Call it
// before reading a key.
func DisableCoreDumps() error {
	if err := disableCoreDumps(); err != nil {
		return fmt.Errorf("disable core dumps, which would contain the key: %w", err)
	}
	return nil
}
