package cli

import (
	"os"
	"path/filepath"
)

// Within reports whether path, which need not exist, is in a directory, also by way of links.
func Within(path, dir string) bool {
	path = AbsolutePath(path)
	root, err := os.Stat(dir)
	for err == nil {
		if resolved, err := filepath.EvalSymlinks(path); err == nil {
			path = resolved
		}
		if info, err := os.Stat(path); err == nil && os.SameFile(info, root) {
			return true
		}
		if filepath.Dir(path) == path {
			break
		}
		path = filepath.Dir(path)
	}
	return false
}
