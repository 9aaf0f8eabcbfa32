package console

import (
	"cmp"
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

//go:embed assets
var assets embed.FS

//lint:allow package-var read-only embedded file
//go:embed index.html
var indexHTML string

const (
	defaultTimeout = 10 * time.Second
	headerTimeout  = 10 * time.Second
	idleTimeout    = 2 * time.Minute
	// maxHeaderBytes leaves room for a URL with several keys of the maximum size, in hex.
	maxHeaderBytes = 1 << 20
)

// Config configures a Server. Only Client is required.
type Config struct {
	Client *client.Client
	// Name identifies the cluster on every page and dialog. The default is the first endpoint.
	Name string
	// Endpoints and Dial let the Overview page detect a second cluster, as flotilla status does.
	Endpoints []string
	Dial      health.Dialer
	// Timeout limits each API request, except for streams. The default is 10 seconds.
	Timeout time.Duration
}

// Page is an entry in the navigation bar.
type Page struct {
	// Name is the first segment of the page's URLs. Its first letter is the page's shortcut.
	Name  string `json:"name"`
	Title string `json:"title"`
	// Module is the URL path of an ES module whose default export mounts the page (see app.js).
	Module string `json:"module"`
	// AdminOnly hides the entry from users who are not cluster administrators.
	AdminOnly bool `json:"admin_only,omitempty"`
	// Style is the URL path of an additional style sheet, if any.
	Style string `json:"-"`
}

// Server is the console's HTTP handler. Add pages, assets and routes before it serves.
type Server struct {
	cfg   Config
	auth  *authenticator
	mux   *http.ServeMux
	pages []Page

	observer *observe.Observer
	status   *cache[statusReply]
	top      *cache[observe.Top]
	ranges   *rangeSearches

	requests, streams chan struct{} // semaphores
}

// New returns a console with the standard pages.
func New(cfg Config) *Server {
	cfg.Timeout = cmp.Or(cfg.Timeout, defaultTimeout)
	if cfg.Name == "" && len(cfg.Endpoints) > 0 {
		cfg.Name = cfg.Endpoints[0]
	}
	s := &Server{
		cfg: cfg, auth: newAuthenticator(), mux: http.NewServeMux(),
		observer: observe.New(cfg.Client),
		requests: make(chan struct{}, maxRequests), streams: make(chan struct{}, maxStreams),
	}
	s.mux.HandleFunc("/", s.servePage)
	s.mux.HandleFunc(apiPrefix, func(w http.ResponseWriter, r *http.Request) {
		writeError(w, Errorf(http.StatusNotFound, "no such route: %s %s", r.Method, r.URL.Path))
	})
	files, _ := fs.Sub(assets, "assets") // fails only if the name is malformed
	s.AddAssets("/assets/", files)
	s.addPages()
	return s
}

// Client returns the client through which the console reaches the cluster.
func (s *Server) Client() *client.Client { return s.cfg.Client }

// DiscoverNodes learns the addresses of all nodes, in case the endpoints fail before a browser
// sends its first query.
func (s *Server) DiscoverNodes(ctx context.Context) { s.observer.DiscoverNodes(ctx) }

// AddPage appends a page to the navigation bar. The first page is also served at "/".
func (s *Server) AddPage(p Page) { s.pages = append(s.pages, p) }

// AddAssets serves the scripts, style sheets and SVG images in files under a URL prefix, such as
// "/assets/lab/".
func (s *Server) AddAssets(prefix string, files fs.FS) {
	// The system's MIME table is not used, because browsers reject a module with the wrong type.
	types := map[string]string{
		".js": "text/javascript; charset=utf-8", ".css": "text/css; charset=utf-8",
		".svg": "image/svg+xml",
	}
	s.mux.HandleFunc("GET "+prefix, func(w http.ResponseWriter, r *http.Request) {
		name := strings.TrimPrefix(r.URL.Path, prefix)
		data, err := fs.ReadFile(files, name)
		if err != nil || types[path.Ext(name)] == "" {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", types[path.Ext(name)])
		_, _ = w.Write(data) // the browser may have left
	})
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w.Header())
	isAPI := strings.HasPrefix(r.URL.Path, apiPrefix)
	err := checkOrigin(r, isAPI)
	switch {
	case err != nil:
	case isAPI:
		err = s.auth.checkSession(r)
	case r.Method == http.MethodGet && r.URL.Query().Has(tokenParam) && s.auth.redeem(r):
		http.SetCookie(w, s.auth.newCookie(r))
		s.writeIndex(w, http.StatusOK, s.auth.session)
		return
	default:
		err = s.auth.checkCookie(r)
	}
	switch {
	case err == nil:
		s.mux.ServeHTTP(w, r)
	case isAPI:
		writeError(w, err)
	default:
		http.Error(w, err.Error(), describe(err).status)
	}
}

// servePage serves the frame, whose router then loads the page that the URL names.
func (s *Server) servePage(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		w.Header().Set("Allow", "GET, HEAD")
		http.Error(w, "method not allowed", http.StatusMethodNotAllowed)
		return
	}
	name, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	status := http.StatusOK
	if name != "" && !slices.ContainsFunc(s.pages, func(p Page) bool { return p.Name == name }) {
		status = http.StatusNotFound
	}
	s.writeIndex(w, status, "")
}

// writeIndex writes index.html. session is empty except in the response that redeems a token.
func (s *Server) writeIndex(w http.ResponseWriter, status int, session string) {
	pages, _ := json.Marshal(s.pages) // strings cannot fail
	var styles []string
	for _, p := range s.pages {
		link := fmt.Sprintf(`<link rel="stylesheet" href="%s">`, html.EscapeString(p.Style))
		if p.Style != "" && !slices.Contains(styles, link) {
			styles = append(styles, link)
		}
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	_, _ = strings.NewReplacer( // the browser may have left
		"{{pages}}", html.EscapeString(string(pages)), "{{session}}", session,
		"{{styles}}", strings.Join(styles, "\n"), "{{cluster}}", html.EscapeString(s.cfg.Name),
	).WriteString(w, indexHTML)
}

// ErrNotLoopback is the error of Listen for an address that other machines could reach.
var ErrNotLoopback = errors.New("the console listens only on loopback, because it acts with your credentials and does not use TLS")

// Listen listens on a loopback address, given as host:port. Port 0 selects a free port.
func Listen(address string) (net.Listener, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	if strings.EqualFold(host, "localhost") { // a resolver could map the name to any address
		host = "127.0.0.1"
	}
	if ip, err := netip.ParseAddr(host); err != nil || !ip.IsLoopback() {
		return nil, fmt.Errorf("cannot listen on %q: %w; from another machine, forward its port: ssh -L PORT:127.0.0.1:PORT HOST", address, ErrNotLoopback)
	}
	return net.Listen("tcp", net.JoinHostPort(host, port))
}

// Serve serves the console on a listener from Listen until ctx ends. It closes the listener.
func (s *Server) Serve(ctx context.Context, ln net.Listener) error {
	g, ctx := errgroup.WithContext(ctx)
	server := &http.Server{
		Handler: s, ReadHeaderTimeout: headerTimeout, IdleTimeout: idleTimeout,
		MaxHeaderBytes: maxHeaderBytes, DisableGeneralOptionsHandler: true,
		BaseContext: func(net.Listener) context.Context { return ctx },
	}
	g.Go(func() error {
		if err := server.Serve(ln); !errors.Is(err, http.ErrServerClosed) {
			return fmt.Errorf("serve the console: %w", err)
		}
		return nil
	})
	<-ctx.Done()
	_ = server.Close() // its only error is that of closing the listener
	return g.Wait()
}
