package cli

import (
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
)

// TTLFlag is the --ttl flag of a command that writes a key.
type TTLFlag struct {
	cmd  *cobra.Command
	text string
}

// Register adds the flag to cmd.
func (f *TTLFlag) Register(cmd *cobra.Command, help string) {
	f.cmd = cmd
	cmd.Flags().StringVar(&f.text, "ttl", "", help)
}

// Options returns the option for the write, or none if the flag is not set.
func (f *TTLFlag) Options() ([]client.CompareOption, error) {
	if !f.cmd.Flags().Changed("ttl") {
		return nil, nil
	}
	ttl, ok := ParsePeriod(f.text)
	if seconds, err := strconv.ParseUint(f.text, 10, 31); err == nil { // as in etcd and Redis
		ttl, ok = time.Duration(seconds)*time.Second, true
	}
	if !ok || ttl < time.Millisecond || ttl > client.MaxTTL {
		return nil, Usagef("--ttl %q: give a positive duration from 1ms to 90 years, such as 30s, 15m or 7d, or omit --ttl for a key that never expires", f.text)
	}
	return []client.CompareOption{client.TTL(ttl)}, nil
}
