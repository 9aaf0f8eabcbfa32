package rootcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/test/testport"
)

func TestAnExplicitTimeoutAlsoAppliesToConnecting(t *testing.T) {
	t.Parallel()
	const timeout = 2500 * time.Millisecond // above the default for connecting
	began := time.Now()
	code, out := bare(t, "kv get k --timeout "+timeout.String()+" --endpoints "+testport.Draw(t, 1)[0])
	if took := time.Since(began); code != cli.ExitUnavailable || took < timeout {
		t.Errorf("exit code %d after %v: %s", code, took, out)
	}
}

func TestALongTimeoutDoesNotOutlastHealthsWait(t *testing.T) {
	t.Parallel()
	code, out := bare(t, "health --wait 1ms --timeout 24h --endpoints "+testport.Draw(t, 1)[0])
	if code != cli.ExitUnavailable || !strings.Contains(out, "connection refused") {
		t.Errorf("exit code %d: %s", code, out)
	}
}
