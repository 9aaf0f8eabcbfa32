package console

import (
	"crypto/rand"
	"crypto/subtle"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"
)

// Any local user can connect to a loopback port, and any web site can make the caller's browser do
// so. Three secrets, all random and valid only for this process, keep them out:
//
//   - A token, in a URL, works once. The response that redeems it delivers the other two secrets,
//     so a token that remains in a terminal or in the browser's history is useless.
//   - The cookie grants the frame and the assets, which hold nothing about the cluster. It must not
//     grant more: browsers send a host's cookies to all its ports, including other users' servers.
//   - The session secret grants the API. The page keeps it in localStorage, which is private to one
//     port and shared by its tabs, and sends it in a header. Browsers never add that header by
//     themselves, so a forged request lacks it.
//
// Independently, checkOrigin rejects foreign Host headers, which defeats DNS rebinding, and
// requests that other sites start. No response has CORS headers.

const (
	tokenParam    = "token"
	tokenLifetime = time.Hour
	maxTokens     = 16 // unused tokens; a new one invalidates the oldest

	signInAdvice = "press Enter in the terminal that runs the console, and open the URL that it prints"

	contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; " +
		"img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; " +
		"frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)

type authenticator struct {
	cookie, session string

	mu     sync.Mutex
	tokens []token
}

type token struct {
	secret  string
	expires time.Time
	// callerOnly restricts the token to connections from the user who runs this process.
	callerOnly bool
}

func newAuthenticator() *authenticator {
	return &authenticator{cookie: rand.Text(), session: rand.Text()}
}

// NewURL returns a URL that signs in one browser, and then shows the view at path, such as "/".
// addr is the address of the listener.
func (s *Server) NewURL(addr net.Addr, path string) string {
	return s.auth.newURL(addr, path, false)
}

func (a *authenticator) newURL(addr net.Addr, path string, callerOnly bool) string {
	t := token{secret: rand.Text(), expires: time.Now().Add(tokenLifetime), callerOnly: callerOnly}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.tokens = append(a.tokens[max(0, len(a.tokens)-maxTokens+1):], t)
	separator := "?"
	if strings.Contains(path, "?") {
		separator = "&"
	}
	return "http://" + addr.String() + path + separator + tokenParam + "=" + t.secret
}

// redeem reports whether the request has a valid token, and if so invalidates the token.
func (a *authenticator) redeem(r *http.Request) bool {
	if r.Header.Get("Sec-Purpose") != "" { // the browser may discard a prefetched response
		return false
	}
	secret := r.URL.Query().Get(tokenParam)
	a.mu.Lock()
	defer a.mu.Unlock()
	i := slices.IndexFunc(a.tokens, func(t token) bool { return equal(t.secret, secret) })
	if i < 0 || time.Now().After(a.tokens[i].expires) || a.tokens[i].callerOnly && !fromCaller(r) {
		return false
	}
	a.tokens = slices.Delete(a.tokens, i, i+1)
	return true
}

func (a *authenticator) newCookie(r *http.Request) *http.Cookie {
	// Lax lets a link in a runbook open a view. No view changes anything when it opens.
	return &http.Cookie{
		Name: cookieName(r), Value: a.cookie, Path: "/", HttpOnly: true,
		SameSite: http.SameSiteLaxMode,
	}
}

// cookieName includes the port, so that several consoles do not overwrite each other's cookie.
func cookieName(r *http.Request) string { return "flotilla-" + localPort(r) }

func (a *authenticator) checkCookie(r *http.Request) error {
	for _, c := range r.CookiesNamed(cookieName(r)) {
		if equal(c.Value, a.cookie) {
			return nil
		}
	}
	if r.URL.Query().Has(tokenParam) {
		return Errorf(http.StatusUnauthorized, "this URL has been used or has expired: %s", signInAdvice)
	}
	return errNotSignedIn
}

//lint:allow package-var a constant error
var errNotSignedIn = Errorf(http.StatusUnauthorized, "this browser is not signed in to the Flotilla console: %s", signInAdvice)

func (a *authenticator) checkSession(r *http.Request) error {
	if !equal(r.Header.Get("Authorization"), "Bearer "+a.session) {
		return errNotSignedIn
	}
	return nil
}

func equal(a, b string) bool { return subtle.ConstantTimeCompare([]byte(a), []byte(b)) == 1 }

// checkOrigin rejects a request that is addressed to another host or was started by another site.
// Another port of this host counts as another site. Following a link to a view is allowed.
func checkOrigin(r *http.Request, isAPI bool) error {
	if port := localPort(r); !isLoopbackHost(r.Host, port) {
		return Errorf(http.StatusForbidden, "the console does not serve the host %q: use the URL that it printed, and with SSH use the same port at both ends: ssh -L %[2]s:127.0.0.1:%[2]s HOST", r.Host, port)
	}
	for _, origin := range r.Header.Values("Origin") {
		if origin != "http://"+r.Host {
			return Errorf(http.StatusForbidden, "the console does not accept requests from the origin %q", origin)
		}
	}
	site := r.Header.Get("Sec-Fetch-Site")
	followsLink := !isAPI && r.Method == http.MethodGet &&
		r.Header.Get("Sec-Fetch-Mode") == "navigate" && r.Header.Get("Sec-Fetch-Dest") == "document"
	if site != "" && site != "same-origin" && site != "none" && !followsLink {
		return Errorf(http.StatusForbidden, "the console does not accept requests from other sites")
	}
	return nil
}

// isLoopbackHost reports whether a Host header names the given port of the loopback interface.
func isLoopbackHost(header, port string) bool {
	u := url.URL{Host: header}
	ip, err := netip.ParseAddr(u.Hostname())
	return (u.Port() == port || u.Port() == "" && port == "80") &&
		(strings.EqualFold(u.Hostname(), "localhost") || err == nil && ip.IsLoopback())
}

func localAddr(r *http.Request) string {
	if addr, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
		return addr.String()
	}
	return ""
}

func localPort(r *http.Request) string {
	_, port, _ := net.SplitHostPort(localAddr(r))
	return port
}

func setSecurityHeaders(h http.Header) {
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("Cache-Control", "no-store")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("X-Frame-Options", "DENY")
}
