//go:build !unix

package store

import "os"

// lockShared has nothing to do: on Windows, the lock file of a running store cannot be opened.
func lockShared(*os.File) bool { return true }
