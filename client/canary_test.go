//go:build canary

package client_test

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func TestCanaryPartialRefresh(t *testing.T) {
	canary.Plant(canary.SnapshotPartlyRefreshed)
	defer canary.Plant("")
	if checkRefreshOfAllKeys(t) == nil {
		t.Error("the planted bug was not caught")
	}
}
