//go:build unix

package shellcmd

import "golang.org/x/sys/unix"

// ensureWindowSize gives the terminal a size if it has none, as on serial lines and in some
// containers. The line editor would otherwise disable itself.
func ensureWindowSize() {
	size, err := unix.IoctlGetWinsize(unix.Stdout, unix.TIOCGWINSZ)
	if err == nil && size.Col == 0 {
		_ = unix.IoctlSetWinsize(unix.Stdout, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 80})
	}
}
