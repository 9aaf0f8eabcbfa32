//go:build unix

package consolecmd

import (
	"os"
	"os/signal"
	"syscall"
)

// notifyURLRequests relays SIGUSR1 to requests until stop is called. It also ignores SIGTTIN, which
// would suspend a console that runs in the background as soon as it reads from the terminal.
func notifyURLRequests(requests chan<- os.Signal) (stop func()) {
	signal.Ignore(syscall.SIGTTIN)
	signal.Notify(requests, syscall.SIGUSR1)
	return func() { signal.Stop(requests) }
}
