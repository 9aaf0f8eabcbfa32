package apiclients

import (
	"flag"
	"os"
	"slices"
	"strings"
	"testing"
)

// The directory breaks adapts the previous release's tests to the breaks that the changelog lists.
// A break is either of the nodes, and concerns every client, or of the current packages.
//
//   - LANGUAGE-nodes.patch and LANGUAGE.patch do the upgrade steps in the code that many tests
//     share. The script run applies them, the second only with the current packages.
//   - LANGUAGE.txt and cases.txt list the tests that a break defeats. A line "nodes: BREAK" or
//     "packages: BREAK" is followed by their names, each after a tab.
var breaks = flag.String("breaks", "", "with -source, the kinds of break whose tests are skipped: nodes, packages")

// exemptTests returns the tests in a list that must not run.
func exemptTests(t *testing.T, list string) (names []string) {
	if *breaks == "" {
		return nil
	}
	data, err := os.ReadFile("breaks/" + list + ".txt")
	check(t, err)
	kind := ""
	for line := range strings.Lines(string(data)) {
		name, isTest := strings.CutPrefix(strings.TrimRight(line, "\n"), "\t")
		if name == "" || name[0] == '#' {
			continue
		}
		if !isTest {
			kind, _, _ = strings.Cut(line, ": ")
		}
		if kind != "nodes" && kind != "packages" {
			t.Fatalf("breaks/%s.txt: %q neither begins a break nor belongs to one", list, line)
		}
		if isTest && slices.Contains(strings.Split(*breaks, ","), kind) {
			names = append(names, name)
		}
	}
	return names
}
