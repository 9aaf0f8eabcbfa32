// Package complete completes arguments and flag values, for bash, zsh, fish and flotilla shell.
//
// Commands need no completion code of their own. An argument's kind follows from its placeholder in
// the usage line, such as KEY or NODE, and a flag's from its name. A flag with a fixed set of
// values declares them with [cli.SetChoices].
package complete

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
)

// maxCandidates limits the length of a list of candidates.
const maxCandidates = 100

// Request describes the word to complete.
type Request struct {
	Cmd    *cobra.Command // with the flags before the word parsed
	Flag   *pflag.Flag    // the flag whose value the word is; nil for an argument
	Args   []string       // the arguments before the word
	Prefix string         // the part of the word that has been typed
}

// Candidate is one completion.
type Candidate struct {
	Value       string // any bytes: the caller must quote or reject it
	Description string
	Partial     bool // the word continues after Value
}

// Placeholders that complete to paths, which the caller looks up.
const (
	kindFile = "FILE"
	kindDir  = "DIR"
)

// WantsPath reports whether the word is the path of a file or directory.
func (r Request) WantsPath() bool { return r.kind() == kindFile || r.kind() == kindDir }

// Values returns the candidates that begin with r.Prefix, in order. It ignores errors, and returns
// what it has found within its time limit. If a is nil, it does not contact a cluster.
func Values(ctx context.Context, a *cli.App, r Request) []Candidate {
	kind, head := r.kind(), ""
	if kind == "PERMISSIONS" || r.Flag != nil && strings.HasSuffix(r.Flag.Value.Type(), "Slice") {
		head = r.Prefix[:strings.LastIndexByte(r.Prefix, ',')+1]
		r.Prefix = r.Prefix[len(head):]
	}
	all := fixedValues(r, kind)
	if query := queryFor(r, kind); query != nil && a != nil {
		all = append(all, runQuery(ctx, a, query, r)...)
	}
	all = slices.DeleteFunc(all, func(c Candidate) bool {
		return !strings.HasPrefix(c.Value, r.Prefix)
	})
	slices.SortFunc(all, func(x, y Candidate) int { return strings.Compare(x.Value, y.Value) })
	all = slices.CompactFunc(all, func(x, y Candidate) bool { return x.Value == y.Value })
	if len(all) > maxCandidates {
		// Shells insert the common prefix of the list. Keeping the last value keeps that correct.
		all = append(all[:maxCandidates-1], all[len(all)-1])
	}
	for i := range all {
		all[i].Value = head + all[i].Value
	}
	return all
}

// kind returns the placeholder that describes the word, or "".
func (r Request) kind() string {
	if r.Flag != nil {
		return flagKind(r.Cmd, r.Flag)
	}
	var names []string
	for _, word := range strings.Fields(r.Cmd.Use)[1:] {
		if strings.HasPrefix(strings.TrimPrefix(word, "["), "-") {
			break
		}
		names = append(names, strings.Trim(word, "[]"))
	}
	n := len(r.Args)
	if last := len(names) - 1; n > last {
		if last < 0 || !strings.HasSuffix(names[last], "...") {
			return ""
		}
		n = last
	}
	name, _, _ := strings.Cut(strings.TrimSuffix(names[n], "|-"), ".")
	switch path := r.Cmd.CommandPath(); {
	case name == "LEFT" || name == "RIGHT":
		return "RANGE"
	case path == "flotilla lock" || path == "flotilla locks":
		return "LOCK"
	case name != "NAME":
		return name
	case strings.HasPrefix(path, "flotilla etcd "):
		return "KEYSPACE"
	case strings.HasPrefix(path, "flotilla context "):
		return "CONTEXT"
	}
	return ""
}

func flagKind(cmd *cobra.Command, f *pflag.Flag) string {
	if f.Value.Type() != "string" && f.Value.Type() != "stringSlice" && f.Name != "node" {
		return ""
	}
	switch f.Name {
	case "context", "keyspace", "prefix", "range", "node", "zones":
		return strings.ToUpper(f.Name)
	case "gone", "keep", "nodes":
		return "NODE"
	case "key", "start", "start-after", "end":
		return "KEY"
	case "at":
		if cmd.Name() == "split" { // elsewhere it is a time
			return "KEY"
		}
	case "user":
		if cmd.Root().PersistentFlags().Lookup("user") == f {
			return "CERTIFICATE"
		}
		return "USER"
	case "certs", "data", "save", "temp-dir", "backup":
		return kindDir
	case "file", "out", "backup-key", "token-file", "audit-log":
		return kindFile
	}
	return ""
}

// fixedValues returns the candidates that need no cluster.
func fixedValues(r Request, kind string) (all []Candidate) {
	var words []string
	switch {
	case kind == "CONTEXT":
		words, _ = endpoints.ContextNames()
	case kind == "CERTIFICATE":
		words = certificateUsers(r.Cmd)
	case kind == "PERMISSIONS":
		words = []string{"read", "write", "admin", "metrics"}
	case r.Flag == nil:
		words = r.Cmd.ValidArgs
	case r.Flag.Value.Type() == "bool":
		words = []string{"true", "false"}
	default:
		words = cli.Choices(r.Flag)
	}
	for _, word := range words {
		all = append(all, Candidate{Value: word})
	}
	return all
}

// flagText returns the value of a flag, or "" if cmd has no such flag.
func flagText(cmd *cobra.Command, name string) string {
	if f := cmd.Flag(name); f != nil && f.Changed {
		return f.Value.String()
	}
	return ""
}
