package server

import "github.com/flotilla-kv/flotilla/internal/defaults"

// DefaultConfig returns the configuration of a node that is started without flags. Unlike
// WithDefaults, it turns on the features that a zero value disables. The binary's flags and all
// test nodes start from it.
func DefaultConfig() Config {
	return Config{
		RowCacheBytes: defaults.RowCacheBytes, ReserveBytes: defaults.ReserveBytes,
		MergeBelow: defaults.MergeBelow, ScrubEvery: defaults.ScrubEvery, AutoRepair: true,
	}.WithDefaults()
}
