package multiraft

import (
	"flag"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

func TestMain(m *testing.M) {
	if flag.Parse(); flag.Lookup("test.bench").Value.String() == "" {
		invariant.Enabled = true
	}
	m.Run()
}
