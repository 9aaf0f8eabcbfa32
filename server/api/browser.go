package api

import (
	"net"
	"net/http"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A web page in an operator's browser can send requests to any address that the browser reaches,
// including a node on loopback without TLS, and with any client certificate that the browser has.
// Three guards stop it:
//
//   - Browsers add Origin to every request that could write, and to every cross-origin request
//     whose response a page could read. They add Sec-Fetch-Site to most others. Both are refused.
//   - A page may make its own host name resolve to the node (DNS rebinding). Its reads then have
//     neither header, but they name that host. With TLS, the handshake fails instead.
//   - A stored value never has a type that browsers render or run, and may not be embedded.

func protectResponse(h http.Header) {
	h["X-Content-Type-Options"] = []string{"nosniff"}
	h["Content-Security-Policy"] = []string{"default-src 'none'; sandbox"}
	h["Cross-Origin-Resource-Policy"] = []string{"same-origin"}
	h["Cache-Control"] = []string{"no-store"}
}

func (s *Server) refuseWebPage(r *http.Request) error {
	site := r.Header.Get("Sec-Fetch-Site")
	if r.Header["Origin"] != nil || site != "" && site != "none" { // none: typed in the address bar
		return errorf(apipb.Code_PERMISSION_DENIED, "web pages may not call this API: call it from your server, without the headers Origin and Sec-Fetch-Site")
	}
	if r.TLS != nil || s.isOwnHost(r.Host) {
		return nil
	}
	// Other machines use names that the node cannot know, so only their browsers are refused. That
	// also covers a container whose port is published on its host's loopback.
	from, _, _ := net.SplitHostPort(r.RemoteAddr)
	browser := strings.HasPrefix(r.UserAgent(), "Mozilla/") && r.Header["Accept-Language"] != nil
	if browser || net.ParseIP(from).IsLoopback() {
		return errorf(apipb.Code_PERMISSION_DENIED, "without TLS, the host %q could belong to a web page: use localhost, an IP address or the node's --advertise host, and make a proxy send that as Host", r.Host)
	}
	return nil
}

// isOwnHost reports whether a web page cannot be served from a host.
func (s *Server) isOwnHost(authority string) bool {
	host, _, err := net.SplitHostPort(authority)
	if err != nil {
		host = strings.Trim(authority, "[]")
	}
	host = strings.ToLower(strings.TrimSuffix(host, "."))
	return host == "" || net.ParseIP(host) != nil || host == "localhost" ||
		slices.ContainsFunc(s.cfg.Hosts,
			func(own string) bool { return strings.EqualFold(own, host) })
}
