package cli

import (
	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// TTLFlag is the --ttl flag of a command that writes a key.
type TTLFlag struct {
	cmd  *cobra.Command
	text string
	keep bool
}

// Register adds the flag to cmd.
func (f *TTLFlag) Register(cmd *cobra.Command, help string) {
	f.cmd = cmd
	cmd.Flags().StringVar(&f.text, "ttl", "", help)
}

// RegisterKeep also adds --keep-ttl, after Register.
func (f *TTLFlag) RegisterKeep() {
	f.cmd.Flags().BoolVar(&f.keep, "keep-ttl", false, "keep the key's expiry, if it has one")
}

// Options returns the option for the write, or none if the flag is not set.
func (f *TTLFlag) Options() ([]client.CompareOption, error) {
	switch set := f.cmd.Flags().Changed("ttl"); {
	case set && f.keep:
		return nil, Usagef("--ttl and --keep-ttl contradict each other: give only one")
	case f.keep:
		return []client.CompareOption{client.KeepTTL()}, nil
	case !set:
		return nil, nil
	}
	ttl, ok := humanize.ParseTTL(f.text)
	if !ok {
		return nil, Usagef("--ttl %q: give a positive duration from 1ms to 90 years, such as 30s, 15m or 7d, or omit --ttl for a key that never expires", f.text)
	}
	return []client.CompareOption{client.TTL(ttl)}, nil
}
