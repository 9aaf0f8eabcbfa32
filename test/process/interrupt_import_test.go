package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func interruptBulkImport(t *testing.T) func(*testing.T) interruptTrial {
	c, trials := startCluster(t, 1), 0
	return func(t *testing.T) interruptTrial {
		trials++
		prefix, file := fmt.Sprintf("trial-%d/", trials), filepath.Join(t.TempDir(), "input.tsv")
		var input strings.Builder
		for i := range 3000 { // several pages
			fmt.Fprintf(&input, "%s%04d\t%01000d\n", prefix, i, i)
		}
		if err := os.WriteFile(file, []byte(input.String()), 0o600); err != nil {
			t.Fatal(err)
		}
		export := func() string { return c.Flotilla("kv", "scan", "--prefix", prefix).Stdout }
		return interruptTrial{
			cluster: c, args: []string{"kv", "import", "--bulk", file},
			unfinished: "interrupted bulk import of|bulk import of .* was interrupted",
			untouched:  func() bool { return export() == "" },
			check: func() error {
				if got := export(); got != input.String() {
					return fmt.Errorf("the export has %d bytes, the input %d", len(got), input.Len())
				}
				return nil
			},
		}
	}
}
