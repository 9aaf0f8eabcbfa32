// Package webguard keeps web pages away from a node's HTTP ports.
//
// A web page in an operator's browser can send requests to any address that the browser reaches,
// including a node on loopback without TLS, and with any client certificate that the browser has.
// Three guards stop it:
//
//   - Browsers add Origin to every request that could write, and to every cross-origin request
//     whose response a page could read. They add Sec-Fetch-Site to most others. Both are refused.
//   - A page may make its own host name resolve to the node (DNS rebinding). Its reads then have
//     neither header, but they name that host. With TLS, the handshake fails instead.
//   - A stored value never has a type that browsers render or run, and may not be embedded.
package webguard

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
)

// keyspaceLabel follows the name of an etcd keyspace in a host name that selects it.
const keyspaceLabel = ".keyspace"

var errWebPage = errors.New("web pages may not call this port: call it from your server, without the headers Origin and Sec-Fetch-Site")

// Handler returns h behind Protect and Check.
func Handler(h http.Handler, hosts []string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		Protect(w.Header())
		if err := Check(r, hosts); err != nil {
			http.Error(w, err.Error(), http.StatusForbidden)
			return
		}
		h.ServeHTTP(w, r)
	})
}

// Protect sets the headers that keep a browser from running, embedding or storing a response.
func Protect(h http.Header) {
	h["X-Content-Type-Options"] = []string{"nosniff"}
	h["Content-Security-Policy"] = []string{"default-src 'none'; sandbox"}
	h["Cross-Origin-Resource-Policy"] = []string{"same-origin"}
	h["Cache-Control"] = []string{"no-store"}
}

// Check returns an error if a web page may have sent a request. hosts lists the node's own names.
func Check(r *http.Request, hosts []string) error {
	site := r.Header.Get("Sec-Fetch-Site")
	if r.Header["Origin"] != nil || site != "" && site != "none" { // none: typed in the address bar
		return errWebPage
	}
	if r.TLS != nil || isOwnHost(r.Host, hosts) {
		return nil
	}
	// Other machines use names that the node cannot know, so only their browsers are refused. That
	// also covers a container whose port is published on its host's loopback.
	from, _, _ := net.SplitHostPort(r.RemoteAddr)
	browser := strings.HasPrefix(r.UserAgent(), "Mozilla/") && r.Header["Accept-Language"] != nil
	if !browser && !net.ParseIP(from).IsLoopback() {
		return nil
	}
	safe := "localhost, an IP address or the node's --advertise host"
	if strings.Contains(strings.ToLower(r.Host), keyspaceLabel) { // those select another keyspace
		safe = "NAME.keyspace.localhost or NAME.keyspace"
	}
	return fmt.Errorf("without TLS, the host %q could belong to a web page: use %s, and make a proxy send that as Host", r.Host, safe)
}

// isOwnHost reports whether a web page cannot be served from a host.
func isOwnHost(authority string, hosts []string) bool {
	host, _, err := net.SplitHostPort(authority)
	if err != nil {
		host = strings.Trim(authority, "[]")
	}
	host = strings.ToLower(strings.TrimSuffix(host, "."))
	if _, domain, ok := strings.Cut(host+".", keyspaceLabel+"."); ok {
		// The label is no top-level domain, but an own name without a dot may be one, such as dev.
		host = strings.TrimSuffix(domain, ".")
		if host != "" && host != "localhost" && !strings.Contains(host, ".") {
			return false
		}
	}
	return host == "" || net.ParseIP(host) != nil || host == "localhost" ||
		slices.ContainsFunc(hosts, func(own string) bool { return strings.EqualFold(own, host) })
}
