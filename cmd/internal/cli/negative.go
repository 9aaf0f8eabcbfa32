package cli

import (
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

const negativeNumbers = "negative-numbers"

var negativeNumber = regexp.MustCompile(`^-[0-9]`)

// AllowNegativeNumbers makes cmd take a word such as -5 as an argument instead of a flag.
func AllowNegativeNumbers(cmd *cobra.Command) {
	if cmd.Annotations == nil {
		cmd.Annotations = map[string]string{}
	}
	cmd.Annotations[negativeNumbers] = "true"
}

// ProtectNegativeNumbers moves the arguments of a command that allows negative numbers behind "--".
func ProtectNegativeNumbers(root *cobra.Command, args []string) []string {
	if !slices.ContainsFunc(args, negativeNumber.MatchString) {
		return args
	}
	cmd, rest, err := root.Find(args)
	if err != nil || cmd.Annotations[negativeNumbers] == "" {
		return args
	}
	flags, positional := strings.Fields(cmd.CommandPath())[1:], []string{"--"}
	for i := 0; i < len(rest); i++ {
		switch word := rest[i]; {
		case word == "--":
			return slices.Concat(flags, positional, rest[i+1:])
		case !strings.HasPrefix(word, "-") || word == "-" || negativeNumber.MatchString(word):
			positional = append(positional, word)
		case FlagAwaitingValue(cmd, word) == nil:
			flags = append(flags, word)
		case i+1 == len(rest):
			return append(flags, word) // the parser reports the missing value
		default:
			flags, i = append(flags, word, rest[i+1]), i+1
		}
	}
	return append(flags, positional...)
}
