package loadcmd

import (
	"strings"
	"testing"
)

// A raw string that is indented along with the code puts tabs into the help.
func TestHelpHasNoTabs(t *testing.T) {
	t.Parallel()
	root := newRoot()
	for _, cmd := range append(root.Commands(), root) {
		if strings.Contains(cmd.Short+cmd.Long+cmd.Example+cmd.Flags().FlagUsages(), "\t") {
			t.Errorf("the help of %q contains a tab", cmd.CommandPath())
		}
	}
}
