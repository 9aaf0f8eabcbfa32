package client

import (
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
)

var _ core.WallClock = (*effects)(nil)

// Wall implements core.WallClock.
func (*effects) Wall() int64 { return time.Now().UnixMilli() }
