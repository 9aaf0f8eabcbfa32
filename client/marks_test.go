package client_test

import (
	"testing"

	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/test/conformance"
)

func TestConformanceLocks(t *testing.T) {
	t.Parallel()
	conformance.Locks(t, open(t, clienttest.Start(t, 3)))
}
