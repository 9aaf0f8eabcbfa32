package cli

import (
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/internal/certs"
)

// Unattended prepares a long-running command whose output is only a log. Like a node, it then
// outlives the log's reader (see Log). A command whose output is its result must not call it.
func (a *App) Unattended() {
	// In flotilla shell or a test, the command does not own the process.
	if a.session != nil || a.Stderr != os.Stderr || IsTerminal(a.Stderr) {
		return
	}
	// systemd takes an exit on either signal for success, and would not restart the service.
	signal.Ignore(syscall.SIGPIPE)
	if !IsTerminal(a.Stdin) && !IsTerminal(a.Stdout) { // closing a terminal ends its commands
		signal.Ignore(syscall.SIGHUP)
	}
	a.Stderr = NewLog(a.Stderr)
	if isJournal(a.Stdout) {
		a.Stdout = NewLog(a.Stdout)
	}
}

// ExpiringCertificate returns a warning if the command's certificate expires soon, or else "".
func (a *App) ExpiringCertificate() string {
	t, err := a.Target()
	if err != nil || t.Certs == "" || t.Token != "" {
		return ""
	}
	id, err := certs.LoadClient(t.Certs, t.User)
	if err != nil {
		return "" // Connect reports it
	}
	return id.Condition(time.Now()).Expiring
}
