package lint

import (
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// maxManualWords limits the written pages of docs/, so that their growth is a decision. Before you
// raise it, look for a fact that the manual states twice.
const maxManualWords = 79_400

// generatedPages grow with the commands, flags and metrics, and are not counted.
var generatedPages = []string{"docs/reference/cli.md", "docs/reference/flags.md", "docs/reference/metrics.md"}

const upgradePage = "docs/operate/upgrades.md"

func inManual(name string) bool { return strings.HasPrefix(name, "docs/") && path.Ext(name) == ".md" }

// manualWords counts the words of the written pages as wc does.
func manualWords(texts map[string]string) (words int) {
	for name, text := range texts {
		if inManual(name) && !slices.Contains(generatedPages, name) {
			words += len(strings.Fields(text))
		}
	}
	return words
}

func TestTheManualStaysShort(t *testing.T) {
	t.Parallel()
	switch words := manualWords(loadModule(t).texts); {
	case words > maxManualWords:
		t.Errorf("docs/ has %d written words, want at most %d: replace repeats with links, and move internals to a doc.go",
			words, maxManualWords)
	case words < maxManualWords/2:
		t.Errorf("found only %d words in docs/", words)
	}
}

var (
	// dottedNumber matches a whole version or IP address.
	dottedNumber = regexp.MustCompile(`\d+(\.\d+){2,}`)
	// releaseRow matches a row of the upgrade page's table of releases.
	releaseRow = regexp.MustCompile(`(?m)^\| (\d+\.\d+)\.\d+ \|`)
)

// namedReleases reports the lines that name a release, or a patch of one, outside the upgrade page.
// That page lists the releases, which tells them from the versions of other software.
func namedReleases(texts map[string]string) (found []string) {
	releases := map[string]bool{}
	for _, row := range releaseRow.FindAllStringSubmatch(texts[upgradePage], -1) {
		releases[row[1]] = true
	}
	for _, name := range slices.Sorted(maps.Keys(texts)) {
		if name == upgradePage || !inManual(name) && name != "README.md" && name != "CONTRIBUTING.md" {
			continue
		}
		for i, line := range strings.Split(texts[name], "\n") {
			for _, number := range dottedNumber.FindAllString(line, -1) {
				if releases[number[:strings.LastIndex(number, ".")]] {
					found = append(found, fmt.Sprintf("%s:%d: %s", name, i+1, number))
				}
			}
		}
	}
	return found
}

func TestOnlyTheUpgradePageNamesReleases(t *testing.T) {
	t.Parallel()
	texts := loadModule(t).texts
	current := regexp.MustCompile(`const Release = "v(\d+\.\d+)\.`).FindStringSubmatch(
		texts["internal/version/version.go"])
	if current == nil || !strings.Contains(texts[upgradePage], "\n| "+current[1]+".0 |") {
		t.Errorf("the table of releases in %s lacks the current one: %q", upgradePage, current)
	}
	for _, place := range namedReleases(texts) {
		t.Errorf("%s is a release: describe the current one, and put the difference in %s or CHANGELOG.md",
			place, upgradePage)
	}
}

func TestANamedReleaseIsReported(t *testing.T) {
	t.Parallel()
	got := namedReleases(map[string]string{
		upgradePage:       "| 0.5.0 | old |\n| 0.6.0 | current |",
		"CHANGELOG.md":    "## 0.6.0",
		"README.md":       "Faster than v0.5.0.",
		"docs/guide/a.md": "etcd 3.7.4 on 10.0.5.0 or 0.5.0.1 takes 0.5 s\nflotilla-0.6.1.tgz",
	})
	if want := []string{"README.md:1: 0.5.0", "docs/guide/a.md:2: 0.6.1"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

var (
	fencedBlock = regexp.MustCompile("(?s)```.*?```")
	heading     = regexp.MustCompile(`(?m)^#+ (.*)$`)
	notInAnchor = regexp.MustCompile(`[^\w -]`)
	headingLink = regexp.MustCompile(`\]\(([^)#:]+\.md)?#([^)]+)\)`)
)

// brokenAnchors reports the links to a heading that does not exist.
func brokenAnchors(texts map[string]string) (found []string) {
	anchors, links := map[string]bool{}, map[string][][]string{}
	for name, text := range texts {
		if path.Ext(name) != ".md" {
			continue
		}
		text = fencedBlock.ReplaceAllString(text, "")
		for _, h := range heading.FindAllStringSubmatch(text, -1) {
			anchor := notInAnchor.ReplaceAllString(strings.ToLower(h[1]), "")
			anchors[name+"#"+strings.ReplaceAll(anchor, " ", "-")] = true
		}
		links[name] = headingLink.FindAllStringSubmatch(text, -1)
	}
	for _, name := range slices.Sorted(maps.Keys(links)) {
		for _, link := range links[name] {
			page := name
			if link[1] != "" {
				page = path.Join(path.Dir(name), link[1])
			}
			if target := page + "#" + link[2]; !anchors[target] {
				found = append(found, name+" links to "+target)
			}
		}
	}
	return found
}

func TestLinkedHeadingsExist(t *testing.T) {
	t.Parallel()
	for _, link := range brokenAnchors(loadModule(t).texts) {
		t.Errorf("%s, which is not a heading", link)
	}
}

func TestAMissingHeadingIsReported(t *testing.T) {
	t.Parallel()
	got := brokenAnchors(map[string]string{
		"a.md":      "## If ca.key is lost\n```\n# comment\n```\n[a](#if-cakey-is-lost)",
		"docs/b.md": "[a](../a.md#if-cakey-is-lost) [b](../a.md#comment)",
	})
	if want := []string{"docs/b.md links to a.md#comment"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
