package kvcmd

import (
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// ttlFlag is the --ttl flag of a command that writes a key.
type ttlFlag struct {
	cmd  *cobra.Command
	text string
}

func (f *ttlFlag) register(cmd *cobra.Command, help string) {
	f.cmd = cmd
	cmd.Flags().StringVar(&f.text, "ttl", "", help)
}

// options returns the option for the write, or none if the flag is not set.
func (f *ttlFlag) options() ([]client.CompareOption, error) {
	if !f.cmd.Flags().Changed("ttl") {
		return nil, nil
	}
	ttl, ok := cli.ParsePeriod(f.text)
	if seconds, err := strconv.ParseUint(f.text, 10, 31); err == nil { // as in etcd and Redis
		ttl, ok = time.Duration(seconds)*time.Second, true
	}
	if !ok || ttl < time.Millisecond || ttl > client.MaxTTL {
		return nil, cli.Usagef("--ttl %q: give a positive duration from 1ms to 90 years, such as 30s, 15m or 7d, or omit --ttl for a key that never expires", f.text)
	}
	return []client.CompareOption{client.TTL(ttl)}, nil
}
