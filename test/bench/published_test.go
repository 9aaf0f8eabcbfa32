package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// commitID matches an abbreviated or full hash.
var commitID = regexp.MustCompile(`\b(commit )?[0-9a-f]{7,40}\b`)

func readPublished(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile("../../" + path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestTheREADMEAgreesWithThePage(t *testing.T) {
	want, err := headline(readPublished(t, pagePath))
	if err != nil {
		t.Fatalf("%v; run make bench-all", err)
	}
	if _, got, _, _ := cutBlock(readPublished(t, readmePath), headlineBlock); got != want {
		t.Errorf("the README has\n%s\nbut the page gives\n%s", got, want)
	}
}

func TestThePageIsCompleteAndCitesOneCommit(t *testing.T) {
	page := readPublished(t, pagePath)
	for _, s := range pageSections() {
		if _, tables, _, _ := cutBlock(page, s.name); !strings.Contains(tables, "|---") {
			t.Errorf("section %s has no table; run make bench-all", s.name)
		}
	}
	var cited []string
	for _, id := range commitID.FindAllString(page, -1) {
		if strings.Trim(id, "0123456789") != "" { // not the value of a flag
			cited = append(cited, id)
		}
	}
	if len(cited) != 1 {
		t.Errorf("the page cites the commits %q, want one", cited)
	}
}
