package process

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// A slow scan spans several GC windows, during which every key is overwritten or deleted. It must
// still return its snapshot, because exports serve as backups.
func TestAScanOutlivesTheGCWindow(t *testing.T) {
	long(t)
	const window, rows = 4 * time.Second, 25_000 // three pages
	c := startCluster(t, 3, "--gc-window", window.String())
	fill := func(value string) {
		t.Helper()
		var lines strings.Builder
		for i := range rows {
			fmt.Fprintf(&lines, "k%06d\t%s\n", i, value)
		}
		if r := c.FlotillaInput(lines.String(), "kv", "import"); r.Code != 0 {
			t.Fatalf("import: %s", r.Stderr)
		}
	}
	fill("old")
	cl := c.Open()
	n := 0
	for row, err := range cl.Scan(t.Context(), nil, nil) {
		if err != nil {
			t.Fatalf("after %d rows: %v", n, err)
		}
		if string(row.Value) != "old" || string(row.Key) != fmt.Sprintf("k%06d", n) {
			t.Fatalf("row %d is %s = %s", n, row.Key, row.Value)
		}
		if n++; n == 1 {
			for began := time.Now(); time.Since(began) < 4*window; time.Sleep(window / 2) {
				fill("new")
			}
			if r := c.Flotilla("kv", "del", "--prefix", "k01"); r.Code != 0 {
				t.Fatalf("delete: %s", r.Stderr)
			}
			time.Sleep(2 * window)
		}
	}
	if n != rows {
		t.Errorf("%d rows of %d", n, rows)
	}
}
