package endpoints

import (
	"cmp"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// These paths must agree with deploy/flotilla-node.service.
const (
	nodeEnvFile = "/etc/flotilla/node.env"
	nodeCerts   = "/var/lib/flotilla/certs"
)

// localNode locates the files of a node that was installed from a package.
type localNode struct{ envFile, defaultCerts string }

// LocalCerts returns the certificate directory of this machine's packaged node, or "" if there is
// none or the caller may not read it.
func LocalCerts() string { return localNode{nodeEnvFile, nodeCerts}.target().Certs }

// target returns the node's address and certificate, or the default address if the node is not
// configured or the caller may not read its settings.
func (n localNode) target() Target {
	fallback := Target{Endpoints: []string{Default}, Origin: FromDefault, Source: "the default"}
	const private = "only root can read the settings and certificates of this machine's node: use sudo, or save your own credentials with flotilla context add"
	data, err := readSmall(n.envFile)
	if errors.Is(err, os.ErrPermission) {
		fallback.Note = private
	}
	if err != nil {
		return fallback
	}
	env := parseEnvFile(string(data))
	t := Target{Origin: FromLocalNode, Source: n.envFile}
	certs, set := env[CertsVariable]
	if !set {
		certs = n.defaultCerts
	}
	if certs != "" {
		certs = filepath.Join("/", certs) // a service starts in the root directory
		if _, err := os.Stat(filepath.Join(certs, "ca.crt")); err == nil {
			t.Certs = certs
		} else if errors.Is(err, os.ErrPermission) {
			t.Note = private
		}
	}
	listen, advertise := env["FLOTILLA_LISTEN"], env["FLOTILLA_ADVERTISE"]
	if listen == "" && t.Certs == "" {
		return fallback
	}
	if t.Certs == "" {
		t.Endpoints = []string{dialable(listen)}
		return t
	}
	t.atDefault = dialable(cmp.Or(listen, Default)) == Default
	// The certificate lists the advertised host, but not necessarily the one that the node binds.
	t.Endpoints = []string{dialable(cmp.Or(advertise, listen, Default))}
	// The join addresses keep commands working while this node is down. They may be outdated, so
	// they are used only with TLS, which rejects a node of another cluster.
	for _, peer := range split(env["FLOTILLA_JOIN"]) {
		if _, _, err := net.SplitHostPort(peer); err == nil && !slices.Contains(t.Endpoints, peer) {
			t.Endpoints = append(t.Endpoints, peer)
		}
	}
	return t
}

// dialable replaces a wildcard host with the loopback address.
func dialable(address string) string {
	host, port, err := net.SplitHostPort(address)
	if err == nil && (host == "" || net.ParseIP(host).IsUnspecified()) {
		return net.JoinHostPort("127.0.0.1", port)
	}
	return address
}

// parseEnvFile parses a systemd EnvironmentFile with single-line or backslash-continued values. The
// last assignment to a variable wins. A comment yields a name that begins with # or ;, which no
// caller looks up.
func parseEnvFile(text string) map[string]string {
	env := map[string]string{}
	for line := range strings.Lines(strings.ReplaceAll(text, "\\\n", "")) {
		name, value, ok := strings.Cut(line, "=")
		if !ok {
			continue
		}
		value = strings.TrimSpace(value)
		if n := len(value); n > 1 && value[0] == value[n-1] && strings.Contains(`"'`, value[:1]) {
			value = value[1 : n-1]
		}
		env[strings.TrimSpace(name)] = value
	}
	return env
}
