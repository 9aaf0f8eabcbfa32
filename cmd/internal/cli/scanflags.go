package cli

import (
	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
)

// ScanFlags holds the flags that a scan has both as a command and in a transaction.
type ScanFlags struct {
	SpanFlags
	KeysOnly bool

	limit            int
	reverse          bool
	delimiter, after string
}

// Register adds the flags to cmd.
func (s *ScanFlags) Register(cmd *cobra.Command) {
	s.SpanFlags.Register(cmd, "")
	cmd.Flags().IntVar(&s.limit, "limit", 0, "maximum number of keys to print (0: no limit)")
	cmd.Flags().BoolVar(&s.reverse, "reverse", false, "print in descending key order")
	cmd.Flags().BoolVar(&s.KeysOnly, "keys-only", false, "print only the keys")
	cmd.Flags().StringVar(&s.delimiter, "delimiter", "",
		"list the prefix like a directory: cut keys after this `text`, and print each result once")
	cmd.Flags().StringVar(&s.after, "start-after", "",
		"continue after this `key` or common prefix, the last that an earlier scan printed")
}

// Scan returns the arguments of the scan that the flags and the optional PREFIX select.
func (s *ScanFlags) Scan(args []string) (start, end []byte, opts []client.ScanOption, err error) {
	if err := s.Argument(args); err != nil {
		return nil, nil, nil, err
	}
	if start, end, _, err = s.Bounds(); err != nil {
		return nil, nil, nil, err
	}
	if s.limit < 0 {
		return nil, nil, nil, Usagef("--limit %d: the limit must not be negative", s.limit)
	}
	keys, err := ParseKeys([]string{s.prefix, s.delimiter, s.after}, s.Hex)
	if err != nil {
		return nil, nil, nil, err
	}
	opts = []client.ScanOption{client.WithLimit(s.limit), client.StartAfter(keys[2])}
	if s.delimiter != "" {
		opts = append(opts, client.WithDelimiter(keys[0], keys[1]))
	}
	if s.reverse {
		opts = append(opts, client.Reverse())
	}
	if s.KeysOnly {
		opts = append(opts, client.KeysOnly())
	}
	return start, end, opts, nil
}
