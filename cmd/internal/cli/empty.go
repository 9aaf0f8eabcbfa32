package cli

import (
	"cmp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Annotations of flags.
const (
	mayBeEmpty  = "may-be-empty"
	emptyRemedy = "empty-remedy"
)

// AllowEmpty exempts a flag from RefuseEmpty. Its empty value must be as safe as any other.
func AllowEmpty(flags *pflag.FlagSet, name string) {
	_ = flags.SetAnnotation(name, mayBeEmpty, []string{"true"}) // the caller has just added the flag
}

// MayBeEmpty reports whether AllowEmpty has exempted a flag.
func MayBeEmpty(f *pflag.Flag) bool { return f.Annotations[mayBeEmpty] != nil }

// SuggestForEmpty sets what RefuseEmpty offers for a flag, instead of omitting it.
func SuggestForEmpty(flags *pflag.FlagSet, name, remedy string) {
	_ = flags.SetAnnotation(name, emptyRemedy, []string{remedy}) // as in AllowEmpty
}

// RefuseEmpty rejects an empty flag value or argument, which usually comes from an unset shell
// variable. Taken as omitted, it could widen a deletion, drop a condition or select another
// cluster. words is the whole command line, because pflag forgets the empty elements of a list.
func RefuseEmpty(cmd *cobra.Command, words, args []string) error {
	if cmd.DisableFlagParsing { // a completion, whose last word may be empty
		return nil
	}
	for i := 0; i < len(words) && words[i] != "--"; i++ {
		name, value, joined := strings.Cut(words[i], "=")
		f := FlagAwaitingValue(cmd, name)
		if f == nil {
			continue
		}
		if !joined && i+1 < len(words) {
			i++
			// Without quotes, an unset variable leaves no word, and the flag swallows the next.
			if value = words[i]; isLongFlag(cmd, value) {
				return Usagef("--%s has no value, because %s follows it: give it one, or write --%[1]s=%[2]s if that is the value", f.Name, value)
			}
		}
		if value == "" && !MayBeEmpty(f) {
			remedy := cmp.Or(strings.Join(f.Annotations[emptyRemedy], ""), "omit the flag")
			return Usagef("--%s is empty: give it a value, or %s", f.Name, remedy)
		}
	}
	names := argumentNames(cmd)
	for i, arg := range args {
		if arg != "" || len(names) == 0 {
			continue
		}
		if name := names[min(i, len(names)-1)]; name != "VALUE" && name != "ARG" {
			return Usagef("the %s is empty: check the arguments of %s", strings.ToLower(name), cmd.UseLine())
		}
	}
	return nil
}

func isLongFlag(cmd *cobra.Command, word string) bool {
	name, long := strings.CutPrefix(word, "--")
	name, _, _ = strings.Cut(name, "=")
	return long && cmd.Flags().Lookup(name) != nil
}

// argumentNames returns the placeholders in a command's usage line, such as KEY.
func argumentNames(cmd *cobra.Command) (names []string) {
	for _, word := range strings.Fields(cmd.Use) {
		name, _, _ := strings.Cut(strings.Trim(word, "[]."), "|")
		names = append(names, name)
	}
	return slices.DeleteFunc(names, func(name string) bool {
		return name == "" || name[0] < 'A' || name[0] > 'Z'
	})
}
