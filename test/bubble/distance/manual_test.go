package distance

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the table in the manual")

const manualPage = "../../../docs/reference/round-trips.md"

func manualTable() string {
	var rows []operation
	for _, group := range groups {
		rows = append(rows, group...)
	}
	slices.SortFunc(rows, func(a, b operation) int {
		return cmp.Or(a.regions-b.regions, a.client-b.client, strings.Compare(a.manual, b.manual))
	})
	var table strings.Builder
	table.WriteString("| Operation | Regions | Client |\n|---|--:|--:|\n")
	for _, o := range rows {
		if o.manual != "" {
			fmt.Fprintf(&table, "| %s | %d | %d |\n", o.manual, o.regions, o.client)
		}
	}
	return table.String()
}

func TestTheManualHasTheAssertedCounts(t *testing.T) {
	page, err := os.ReadFile(manualPage)
	if err != nil {
		t.Fatal(err)
	}
	table := regexp.MustCompile(`(?m)^\| Operation .*\n(\|.*\n)*`)
	switch have := string(table.Find(page)); {
	case have == manualTable():
	case have == "" || !*update:
		t.Errorf("the table in %s is stale; run this test with -update:\n%s", manualPage, manualTable())
	default:
		page = table.ReplaceAllLiteral(page, []byte(manualTable()))
		if err := os.WriteFile(manualPage, page, 0o644); err != nil {
			t.Fatal(err)
		}
	}
}
