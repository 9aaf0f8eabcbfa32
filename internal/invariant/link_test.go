package invariant

import (
	"os/exec"
	"testing"
)

// The linker silently ignores a flag for a variable that does not exist.
func TestOnlyTheLinkerFlagEnablesChecks(t *testing.T) {
	t.Parallel()
	for flag, want := range map[string]string{"": "false", LinkerFlag: "true"} {
		out, err := exec.Command("go", "run", "-tags=", "-ldflags="+flag, "./testdata/enabled").Output()
		if err != nil || string(out) != want {
			t.Errorf("with %q, Enabled is %s: %v", flag, out, err)
		}
	}
}
