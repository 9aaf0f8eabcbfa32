package cli

import (
	"path/filepath"
	"regexp"
	"strings"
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

// secret matches Flotilla's tokens and the keys of encrypted backups, even if they are truncated.
var secret = regexp.MustCompile(`(flotilla-user-|flotilla-join-|AGE-SECRET-KEY-)[\w-]{24,}`)

// RedactSecrets hides the tokens and backup keys in text.
func RedactSecrets(text string) string { return secret.ReplaceAllString(text, "${1}...") }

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
	t, err := a.Target()
	if err != nil {
		return nil, err
	}
	if t.Context != "" && t.Token != "" {
		return []string{"--context", t.Context}, nil
	}
	flags := []string{"--endpoints", strings.Join(t.Endpoints, ",")}
	if t.Certs != "" && t.Token == "" && (!t.Borrowed || t.User != "") {
		flags = append(flags, "--certs", AbsolutePath(t.Certs))
		if t.User != "" {
			flags = append(flags, "--user", t.User)
		}
	}
	return flags, nil
}
