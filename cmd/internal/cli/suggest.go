package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// synonyms lists the words that users of etcdctl, redis-cli or a shell might type for a command.
type synonyms struct{ command, words string }

// synonymsFor returns the synonyms for the commands in the group with the given command path. A
// synonym must have the same effect as its command. For example, "append" is not a synonym for
// "put", because a user who wants to extend a value would overwrite it.
func synonymsFor(group string) []synonyms {
	switch group {
	case "flotilla":
		return append([]synonyms{
			{"flotilla status", "info cluster stat stats state"},
			{"flotilla health", "ping endpoint healthcheck"},
			{"flotilla nodes ls", "member members node ps"},
			{"flotilla ranges ls", "range shard shards region regions"},
			{"flotilla access ls", "user users role roles auth acl"},
			{"flotilla ranges diverged", "contested"},
			{"flotilla ranges recover", "settle"},
			{"flotilla context", "ctx contexts config profile"},
			{"flotilla shell", "repl cli interactive"},
			{"flotilla etcd", "snapshot"}, // etcdctl's "snapshot" both saves and restores
		}, synonymsFor("flotilla kv")...)
	case "flotilla kv":
		return []synonyms{
			{"flotilla kv put", "set write store update upsert replace"},
			{"flotilla kv get", "cat read fetch print show exists mget value less more"},
			{"flotilla kv scan", "ls list keys range find dir search query select head"},
			{"flotilla kv count", "wc dbsize size len length"},
			{"flotilla kv watch", "subscribe follow tail monitor changes listen"},
			{"flotilla kv cas", "setnx insert create swap compare"},
			{"flotilla kv add", "incr incrby increment"},
			{"flotilla txn", "txn transaction multi exec begin atomic transact mset"},
			{"flotilla kv export", "dump backup bgsave"},
			{"flotilla kv import", "restore load"},
			{"flotilla kv del", "delete delet remove rm unlink unset erase drop destroy purge rmdir delrange deleterange flushall flushdb"},
		}
	case "flotilla nodes":
		return []synonyms{
			{"flotilla nodes ls", "list show status ps get"},
			{"flotilla nodes drain", "cordon evacuate"},
			{"flotilla nodes undrain", "uncordon resume"},
			{"flotilla nodes decommission", "delete del remove rm forget"},
		}
	case "flotilla ranges":
		return []synonyms{
			{"flotilla ranges ls", "list"},
			{"flotilla ranges show", "get describe info cat"},
			{"flotilla ranges transfer", "move-leader transfer-leader lead"},
			{"flotilla ranges relocate", "move mv"},
			{"flotilla ranges scatter", "balance rebalance spread"},
			{"flotilla ranges merge", "join"},
		}
	case "flotilla etcd":
		return []synonyms{
			{"flotilla etcd ls", "list"},
			{"flotilla etcd export", "save backup dump"},
			{"flotilla etcd import", "restore load"},
		}
	case "flotilla context":
		return []synonyms{
			{"flotilla context ls", "list show info current"},
			{"flotilla context add", "create save new"},
			{"flotilla context use", "select switch"},
			{"flotilla context rm", "delete del remove"},
		}
	case "flotilla placement":
		return []synonyms{
			{"flotilla placement ops", "ls list operators status"},
			{"flotilla placement explain", "why show describe"},
			{"flotilla placement pause", "stop disable"},
			{"flotilla placement resume", "start unpause continue enable"},
		}
	}
	return nil
}

// Synonyms returns the synonyms within a command group, by command. Tests that need the whole
// command tree are in package rootcmd: from here, they would compile every command a second time.
func Synonyms(group string) map[string]string {
	all := map[string]string{}
	for _, s := range synonymsFor(group) {
		all[s.command] = s.words
	}
	return all
}

// SuggestCommand returns the command that an unknown word most likely means, or "". In order of
// preference, that is a synonym, an exact match in a subgroup of cmd, a similar name in cmd, or a
// similar name in a subgroup.
func SuggestCommand(cmd *cobra.Command, name string) string {
	name = strings.ToLower(name)
	for _, h := range synonymsFor(cmd.CommandPath()) {
		if slices.Contains(strings.Fields(h.words), name) {
			return h.command
		}
	}
	for _, g := range cmd.Commands() {
		for _, c := range g.Commands() {
			if c.Name() == name || c.HasAlias(name) {
				return c.CommandPath()
			}
		}
	}
	if similar := nearest(cmd, name); similar != "" {
		return similar
	}
	for _, g := range cmd.Commands() {
		if similar := nearest(g, name); similar != "" {
			return g.CommandPath() + " " + similar
		}
	}
	return ""
}

const (
	// shortWord is the maximum length at which suggestions tolerate only one typo; longer words may
	// have two. Two edits can turn a short word into an unrelated one: "expose" is not a typo for
	// "export".
	shortWord = 7
	// stemLetters is the number of leading letters that must match before a destructive command is
	// suggested.
	stemLetters = 4
)

// nearest returns the name of the subcommand that word most likely misspells or abbreviates, or "".
func nearest(group *cobra.Command, word string) string {
	if len(word) > maxNameBytes { // the search takes quadratic time
		return ""
	}
	maxEdits := 1
	if len(word) > shortWord {
		maxEdits = 2
	}
	var names []string
	for edits := 1; edits <= maxEdits; edits++ {
		group.SuggestionsMinimumDistance = edits
		names = append(names, group.SuggestionsFor(word)...)
		// cobra counts two swapped letters as two edits, but they are one typo.
		group.SuggestionsMinimumDistance = edits - 1
		for i := 1; i < len(word); i++ {
			swapped := word[:i-1] + word[i:i+1] + word[i-1:i] + word[i+1:]
			names = append(names, group.SuggestionsFor(swapped)...)
		}
	}
	for _, name := range names {
		// cobra also suggests commands by prefix. Ignore matches on a single letter or a misspelled
		// prefix.
		plausible := len(name) <= len(word)+maxEdits || len(word) > 1 &&
			strings.HasPrefix(name, word)
		if plausible && (!IsDestructive(name) || sharesStem(word, name)) {
			return name
		}
	}
	return ""
}

// IsTypo reports whether word is name, or would get name as its suggestion.
func IsTypo(word, name string) bool {
	group := &cobra.Command{}
	group.AddCommand(&cobra.Command{Use: name, Run: func(*cobra.Command, []string) {}})
	return nearest(group, word) == name
}

// IsDestructive reports whether a command removes data or nodes, which makes a wrong suggestion
// dangerous.
func IsDestructive(name string) bool {
	return slices.Contains([]string{
		"del", "decommission", "recover", "rm", "remove", "revoke", "end", "compact",
	}, name)
}

// sharesStem reports whether word starts with the first stemLetters letters of name. It returns
// false for names of two letters or fewer.
func sharesStem(word, name string) bool {
	return len(name) > 2 && strings.HasPrefix(word, name[:min(len(name), stemLetters)])
}

// KVVerb returns the kv command that word names, either directly or as a synonym. It returns "" if
// there is no such command.
func KVVerb(word string) string {
	word = strings.ToLower(word)
	for _, s := range synonymsFor("flotilla kv") {
		verb := s.command[strings.LastIndexByte(s.command, ' ')+1:]
		if verb == word || slices.Contains(strings.Fields(s.words), word) {
			return verb
		}
	}
	return ""
}
