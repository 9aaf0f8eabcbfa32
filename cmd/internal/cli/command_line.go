package cli

import (
	"path/filepath"
	"regexp"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/endpoints"
)

// plainWord matches the arguments that need no quotes in a shell.
var plainWord = regexp.MustCompile(`^[\w@%+:,./-][\w@%+=:,./-]*$`)

// ShellLine joins arguments into a command line for a POSIX shell.
func ShellLine(args ...string) string {
	words := make([]string, len(args))
	for i, arg := range args {
		if words[i] = arg; !plainWord.MatchString(arg) {
			words[i] = "'" + strings.ReplaceAll(arg, "'", `'\''`) + "'"
		}
	}
	return strings.Join(words, " ")
}

// AbsolutePath returns a path that works in any directory, or path itself if there is no working
// directory.
func AbsolutePath(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}

// ConnectionFlags returns the flags with which another command reaches the cluster that Connect
// does, from any directory and with any environment. They never include a token.
func (a *App) ConnectionFlags() ([]string, error) {
	list, source, err := a.EndpointList()
	if err != nil {
		return nil, err
	}
	flags := []string{"--endpoints", strings.Join(list, ",")}
	if dir := endpoints.Certs(a.Certs, source); dir != "" && (a.Certs != "" || !a.hasToken()) {
		flags = append(flags, "--certs", AbsolutePath(dir))
		if a.user != "" {
			flags = append(flags, "--user", a.user)
		}
	}
	return flags, nil
}
