package console

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
)

// ErrNoBrowser is the error of OpenBrowser on a machine without a desktop.
var ErrNoBrowser = errors.New("no browser found")

// OpenBrowser shows the view at path in the caller's browser, with a token of its own.
//
// Other users must not be able to use that token first. On Linux they can read the browser's
// command line, so the token works only for connections from the caller's own processes. On macOS
// it is passed on standard input. Windows hides command lines from other users.
func (s *Server) OpenBrowser(addr net.Addr, path string) error {
	var cmd *exec.Cmd
	hasDesktop := os.Getenv("DISPLAY") != "" || os.Getenv("WAYLAND_DISPLAY") != ""
	switch {
	case runtime.GOOS == "linux" && hasDesktop:
		cmd = exec.Command("xdg-open", s.auth.newURL(addr, path, true))
	case runtime.GOOS == "darwin" && os.Getenv("SSH_CONNECTION") == "":
		cmd = exec.Command("osascript")
		cmd.Stdin = strings.NewReader("open location " + strconv.Quote(s.NewURL(addr, path)))
	case runtime.GOOS == "windows":
		cmd = exec.Command("rundll32", "url.dll,FileProtocolHandler", s.NewURL(addr, path))
	default:
		return ErrNoBrowser
	}
	detach(cmd)
	if err := cmd.Start(); errors.Is(err, exec.ErrNotFound) {
		return ErrNoBrowser
	} else if err != nil {
		return fmt.Errorf("open the browser: %w", err)
	}
	//lint:allow bare-go xdg-open may run until the browser exits, which can be after this process
	go func() { _ = cmd.Wait() }()
	return nil
}

// fromCaller reports whether the user who runs this process owns the other end of the request's
// connection. It works only on Linux.
func fromCaller(r *http.Request) bool {
	peer, err1 := netip.ParseAddrPort(r.RemoteAddr)
	self, err2 := netip.ParseAddrPort(localAddr(r))
	file := "/proc/net/tcp"
	if peer.Addr().Is6() {
		file += "6"
	}
	table, err3 := os.ReadFile(file)
	return errors.Join(err1, err2, err3) == nil &&
		socketOwner(string(table), peer, self) == strconv.Itoa(os.Getuid())
}

// socketOwner returns the user ID of an established socket in a table of proc_net(5), or "". Other
// states do not count, because the table attributes closed sockets to root.
func socketOwner(table string, local, remote netip.AddrPort) string {
	const localField, remoteField, stateField, uidField, established = 1, 2, 3, 7, "01"
	wantLocal, wantRemote := procAddress(local), procAddress(remote)
	for line := range strings.Lines(table) {
		if f := strings.Fields(line); len(f) > uidField && f[stateField] == established &&
			f[localField] == wantLocal && f[remoteField] == wantRemote {
			return f[uidField]
		}
	}
	return ""
}

// procAddress formats an address as proc_net(5) does: in 32-bit words of native byte order.
func procAddress(a netip.AddrPort) (text string) {
	for ip := a.Addr().AsSlice(); len(ip) > 0; ip = ip[4:] {
		text += fmt.Sprintf("%08X", binary.NativeEndian.Uint32(ip))
	}
	return fmt.Sprintf("%s:%04X", text, a.Port())
}
