package cli

import (
	"encoding/hex"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
)

// HexFlag adds --hex.
func HexFlag(cmd *cobra.Command, hex *bool) {
	cmd.Flags().BoolVar(hex, "hex", false,
		"read and print keys in hex, like key_hex in JSON output (for binary keys)")
}

// ParseKey converts a command-line argument to a key.
func ParseKey(text string, inHex bool) ([]byte, error) {
	if !inHex {
		return []byte(text), nil
	}
	digits := text
	if len(text) > 2 && strings.EqualFold(text[:2], "0x") {
		digits = text[2:]
	}
	key, err := hex.DecodeString(digits)
	if err != nil {
		return nil, Usagef("%q is not valid hex (--hex): use two digits per byte, as in 757365722f37", text)
	}
	return key, nil
}

// ParseKeys applies ParseKey to each argument.
func ParseKeys(texts []string, inHex bool) (keys [][]byte, err error) {
	for _, text := range texts {
		key, err := ParseKey(text, inHex)
		if err != nil {
			return nil, err
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// SpanFlags holds the flags that select a span of keys.
type SpanFlags struct {
	prefix, Start, End string
	all, Hex           bool
}

// Register adds the flags to cmd. A non-empty verb also adds --all, for commands that must not
// select every key by default.
func (s *SpanFlags) Register(cmd *cobra.Command, verb string) {
	cmd.Flags().StringVar(&s.prefix, "prefix", "", "select the keys with this prefix")
	cmd.Flags().StringVar(&s.Start, "start", "", "the first key")
	cmd.Flags().StringVar(&s.End, "end", "", "end of the span (exclusive)")
	HexFlag(cmd, &s.Hex)
	if verb != "" {
		cmd.Flags().BoolVar(&s.all, "all", false, verb+" every key in the cluster")
	}
}

// Argument sets the prefix from the optional PREFIX argument.
func (s *SpanFlags) Argument(args []string) error {
	if len(args) == 0 {
		return nil
	}
	if s.prefix != "" {
		return Usagef("specify either PREFIX or --prefix, not both")
	}
	s.prefix = args[0]
	return nil
}

// Bounds returns the selected span. given is false if no flag selected one.
func (s *SpanFlags) Bounds() (start, end []byte, given bool, err error) {
	if s.prefix != "" && (s.Start != "" || s.End != "") || s.all && (s.prefix+s.Start+s.End) != "" {
		return nil, nil, false, Usagef("--prefix, --start/--end and --all are mutually exclusive")
	}
	bounds, err := ParseKeys([]string{s.prefix, s.Start, s.End}, s.Hex)
	if err != nil {
		return nil, nil, false, err
	}
	if s.prefix != "" {
		return bounds[0], client.PrefixEnd(bounds[0]), true, nil
	}
	return bounds[1], bounds[2], s.all || s.Start != "" || s.End != "", nil
}
