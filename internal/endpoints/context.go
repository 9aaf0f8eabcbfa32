package endpoints

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"

	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Each context is the file contexts/NAME.json in the configuration directory, and the file
// current-context holds the name of the current one. Every change replaces or removes one whole
// file, so concurrent commands need no lock, and damage affects only one context.

// maxContextBytes limits the size of a context's file.
const maxContextBytes = 1 << 20

var contextName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._@-]{0,63}$`)

// ErrNoContext means that no context has the given name.
var ErrNoContext = errors.New("no such context")

// Context is the content of a context's file.
type Context struct {
	Endpoints []string `json:"endpoints"`
	Certs     string   `json:"certs,omitempty"`
	User      string   `json:"user,omitempty"`
	Token     string   `json:"token,omitempty"`
}

// Check returns an error if c cannot be used. The error never contains the token.
func (c Context) Check() error {
	if len(c.Endpoints) == 0 {
		return errors.New("it has no endpoints")
	}
	for _, e := range c.Endpoints {
		_, port, err := net.SplitHostPort(e)
		if n, _ := strconv.ParseUint(port, 10, 32); err != nil || n < 1 || n > 65535 {
			return fmt.Errorf("the endpoint %q is not host:port, such as db1:7001", e)
		}
	}
	if c.Certs != "" && !filepath.IsAbs(c.Certs) {
		return fmt.Errorf("the certificate directory %q is not an absolute path", c.Certs)
	}
	return nil
}

// ConfigDir returns the directory for the user's contexts and shell history.
func ConfigDir() (string, error) {
	base := os.Getenv("XDG_CONFIG_HOME") // os.UserConfigDir ignores it on macOS and Windows
	if !filepath.IsAbs(base) {
		var err error
		if base, err = os.UserConfigDir(); err != nil {
			return "", fmt.Errorf("cannot find the configuration directory: %w; set XDG_CONFIG_HOME to an absolute path", err)
		}
	}
	return filepath.Join(base, "flotilla"), nil
}

// ContextFile returns the path of a context's file, which need not exist.
func ContextFile(name string) (string, error) {
	if !contextName.MatchString(name) {
		return "", usagef("invalid context name %q: use up to 64 letters, digits and . _ @ -, beginning with a letter or digit", name)
	}
	dir, err := ConfigDir()
	return filepath.Join(dir, "contexts", name+".json"), err
}

// CurrentFile returns the path of the file that names the current context.
func CurrentFile() (string, error) {
	dir, err := ConfigDir()
	return filepath.Join(dir, "current-context"), err
}

// ContextNames returns the names of the saved contexts.
func ContextNames() (names []string, err error) {
	dir, err := ConfigDir()
	if err != nil {
		return nil, err
	}
	files, err := os.ReadDir(filepath.Join(dir, "contexts"))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("list the contexts: %w", err)
	}
	for _, f := range files {
		if name, ok := strings.CutSuffix(f.Name(), ".json"); ok && contextName.MatchString(name) {
			names = append(names, name)
		}
	}
	return names, nil
}

// LoadContext reads a saved context.
func LoadContext(name string) (c Context, err error) {
	path, err := ContextFile(name)
	if err != nil {
		return c, err
	}
	data, err := readSmall(path)
	if errors.Is(err, os.ErrNotExist) {
		return c, fmt.Errorf("%w: %q (flotilla context ls lists them)", ErrNoContext, name)
	}
	if err != nil {
		return c, fmt.Errorf("read context %q: %w", name, err)
	}
	if json.Unmarshal(data, &c) != nil { // the parser's error could quote part of a token
		err = errors.New("it is not a JSON object with a list of endpoints")
	} else {
		err = c.Check()
	}
	if err != nil {
		return Context{}, fmt.Errorf("%s is damaged: %w; correct the file, or run flotilla context rm %s", path, err, name)
	}
	return c, nil
}

// CurrentContext returns the name of the current context, or "".
func CurrentContext() (string, error) {
	path, err := CurrentFile()
	if err != nil {
		return "", nil // a service may have no home directory
	}
	// After su or sudo -u, HOME may name another user's private directory.
	if _, err := os.Lstat(path); errors.Is(err, os.ErrNotExist) ||
		errors.Is(err, os.ErrPermission) || errors.Is(err, syscall.ENOTDIR) {
		return "", nil
	}
	// Any other failure is an error, because the next source could select the wrong cluster.
	data, err := readSmall(path)
	if errors.Is(err, os.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("read the current context: %w", err)
	}
	name := strings.TrimSpace(string(data))
	if !contextName.MatchString(name) {
		return "", fmt.Errorf("%s is damaged: it does not contain a context's name; run flotilla context use NAME, or flotilla context use --none", path)
	}
	return name, nil
}

func namedContext(name string, origin Origin, source string) (Target, error) {
	c, err := LoadContext(name)
	if errors.Is(err, ErrNoContext) {
		return Target{}, usagef("%s does not exist: flotilla context ls lists the contexts, and flotilla context use selects one", source)
	}
	return Target{
		Endpoints: c.Endpoints, Origin: origin, Source: source, Context: name,
		Token: c.Token, Certs: c.Certs, User: c.User,
	}, err
}

// readSmall reads up to maxContextBytes of a file.
func readSmall(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // read-only
	data, err := io.ReadAll(io.LimitReader(f, maxContextBytes))
	return textfile.Normalize(data), err
}
