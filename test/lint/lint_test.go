package lint

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
)

// moduleRoot is the directory of go.mod, relative to this package.
const moduleRoot = "../.."

var loadOnce = sync.OnceValues(func() (*module, error) { return load(moduleRoot) })

// loadModule returns the parsed module, which all tests share. Only TestModuleFollowsRules may call
// its check method, which modifies the parsed files.
func loadModule(t *testing.T) *module {
	t.Helper()
	m, err := loadOnce()
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func TestModuleFollowsRules(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	if len(m.packages) < 10 {
		t.Fatalf("found only %d packages: is moduleRoot correct?", len(m.packages))
	}
	for _, v := range append(m.check(), m.checkTexts()...) {
		t.Error(v)
	}
}

// A stale name in the layer rules would forbid nothing.
func TestLayerRulesNameExistingDirectories(t *testing.T) {
	t.Parallel()
	names := slices.Clone(layers)
	for _, p := range prohibitions {
		names = append(names, p.importers, p.imports)
	}
	for name, importers := range restricted {
		if names = append(names, importers); !strings.Contains(name, ".") {
			names = append(names, name)
		}
	}
	for dir := range strings.FieldsSeq(strings.Join(names, " ")) {
		if _, err := os.Stat(filepath.Join(moduleRoot, dir)); err != nil {
			t.Error(err)
		}
	}
}

// Each testdata/<rule>.txt holds Go files, each introduced by a line "-- path --". Exactly the
// lines that end in "// want" violate the rule. The marker is removed before parsing, and "//
// repeat N text" expands to N lines of text.
func TestRulesReportPlantedViolations(t *testing.T) {
	t.Parallel()
	for _, r := range rules() {
		t.Run(r.name, func(t *testing.T) {
			t.Parallel()
			m, want := planted(t, r.name)
			var got []string
			for _, v := range m.check() {
				if v.Rule == r.name {
					got = append(got, fmt.Sprintf("%s:%d", v.File, v.Line))
				}
			}
			if len(want) == 0 {
				t.Fatal("the rule's testdata has no violations")
			}
			if !slices.Equal(got, want) {
				t.Errorf("got  %v\nwant %v", got, want)
			}
		})
	}
}

// planted loads a rule's testdata as a module, and returns it with the sorted positions of the
// expected violations.
func planted(t *testing.T, rule string) (*module, []string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("testdata", rule+".txt"))
	if err != nil {
		t.Fatal(err)
	}
	m := &module{byDir: map[string]*pkg{}, texts: map[string]string{}}
	var want []string
	sections := strings.Split("\n"+string(text), "\n-- ")
	for _, section := range sections[1:] {
		name, body, ok := strings.Cut(section, " --\n")
		if !ok {
			t.Fatalf("no file name in %q", section)
		}
		var lines []string
		for line := range strings.SplitSeq(body, "\n") {
			if count, repeated, ok := repeat(line); ok {
				lines = append(lines, slices.Repeat([]string{repeated}, count)...)
				continue
			}
			line, marked := strings.CutSuffix(line, " // want")
			lines = append(lines, line)
			if marked {
				want = append(want, fmt.Sprintf("%s:%d", name, len(lines)))
			}
		}
		if err := m.add(name, strings.Join(lines, "\n")); err != nil {
			t.Fatal(err)
		}
	}
	for _, p := range m.byDir {
		m.packages = append(m.packages, p)
	}
	slices.SortFunc(want, comparePositions)
	return m, want
}

// repeat parses "// repeat N text".
func repeat(line string) (count int, text string, ok bool) {
	rest, ok := strings.CutPrefix(line, "// repeat ")
	if !ok {
		return 0, "", false
	}
	number, text, _ := strings.Cut(rest, " ")
	count, err := strconv.Atoi(number)
	return count, text, err == nil
}

func comparePositions(a, b string) int {
	fileA, lineA, _ := strings.Cut(a, ":")
	fileB, lineB, _ := strings.Cut(b, ":")
	if c := strings.Compare(fileA, fileB); c != 0 {
		return c
	}
	numberA, _ := strconv.Atoi(lineA)
	numberB, _ := strconv.Atoi(lineB)
	return numberA - numberB
}

func TestTestdataFilesMatchRules(t *testing.T) {
	t.Parallel()
	files, err := os.ReadDir("testdata")
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range files {
		name := strings.TrimSuffix(f.Name(), ".txt")
		if !slices.ContainsFunc(rules(), func(r rule) bool { return r.name == name }) {
			t.Errorf("testdata/%s does not match any rule", f.Name())
		}
	}
}

func TestMachineRuleChecksTextFiles(t *testing.T) {
	t.Parallel()
	//lint:allow machine planted
	m := &module{texts: map[string]string{"docs/a.md": "fine\nsee /home/me/notes", "b.md": "x/home/"}}
	if got := m.checkTexts(); len(got) != 1 || got[0].File != "docs/a.md" || got[0].Line != 2 {
		t.Fatalf("found %v", got)
	}
}

// The tests below keep the documentation in sync with the code.

// quoted matches an inline code span in Markdown.
var quoted = regexp.MustCompile("`([^`\n]+)`")

func documents(t *testing.T, m *module) []string {
	t.Helper()
	var list []string
	for name := range m.texts {
		if strings.HasSuffix(name, ".md") {
			list = append(list, name)
		}
	}
	slices.Sort(list)
	if len(list) < 5 {
		t.Fatalf("found too few documents: %v", list)
	}
	return list
}

func TestDocumentedNamesExist(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	names := m.symbols()
	for _, doc := range documents(t, m) {
		for i, line := range strings.Split(m.texts[doc], "\n") {
			for _, match := range quoted.FindAllStringSubmatch(line, -1) {
				if problem := names.missing(match[1], doc == lifeOfAPut); problem != "" {
					t.Errorf("%s:%d: %s", doc, i+1, problem)
				}
			}
		}
	}
}

func TestMissingNameIsReported(t *testing.T) {
	t.Parallel()
	m, _ := planted(t, "doc")
	names := m.symbols()
	for text, found := range map[string]bool{
		"store.Documented":           true,
		"store.Kind.Method":          true,
		"store.Kind.Method(x)":       true,
		"store.Kind.unexported":      true,
		"store.Gone":                 false,
		"store.Kind.Gone":            false,
		"store.Documented.Method":    false,
		"nowhere.Documented":         false,
		"--flag":                     true,
		"store/planted.go":           true,
		"make test":                  true,
		"errors.Is(err, ErrPlanted)": false,
	} {
		if problem := names.missing(text, true); (problem == "") != found {
			t.Errorf("%q: want found=%v, got %q", text, found, problem)
		}
	}
	if problem := names.missing("errors.Is", false); problem != "" {
		t.Errorf("non-strict mode must allow external packages: %s", problem)
	}
}

func TestDocumentedFilesExist(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	code := regexp.MustCompile("(?s)```.*?```|`[^`\n]+`") // a generic call looks like a link
	link := regexp.MustCompile(`\]\(([^)#:]+)(?:#[^)]*)?\)`)
	for _, doc := range documents(t, m) {
		text := m.texts[doc]
		for _, match := range link.FindAllStringSubmatch(code.ReplaceAllString(text, ""), -1) {
			target := filepath.Join(moduleRoot, filepath.Dir(doc), match[1])
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s: %v", doc, match[1], err)
			}
		}
		for _, match := range quoted.FindAllStringSubmatch(text, -1) {
			path := match[1]
			if strings.Contains(path, "/") && filePattern.MatchString(path) &&
				!strings.ContainsAny(path, " *<") {
				if _, err := os.Stat(filepath.Join(moduleRoot, path)); err != nil {
					t.Errorf("%s names the file %s: %v", doc, path, err)
				}
			}
		}
	}
}

func TestDocumentedTestsExist(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	declared := map[string]bool{}
	for _, p := range m.packages {
		for _, s := range p.files {
			if s.test {
				for _, d := range s.ast.Decls {
					addSymbols(declared, d)
				}
			}
		}
	}
	testName := regexp.MustCompile("`((?:Test|Fuzz)[A-Z]\\w*)`")
	found := 0
	for _, doc := range documents(t, m) {
		for _, match := range testName.FindAllStringSubmatch(m.texts[doc], -1) {
			found++
			if !declared[match[1]] {
				t.Errorf("%s names the test %s, which does not exist", doc, match[1])
			}
		}
	}
	if found < 50 {
		t.Fatalf("found only %d test names", found)
	}
}

func TestDocumentedMakeTargetsExist(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	targets := map[string]bool{}
	for _, match := range regexp.MustCompile(`(?m)^([a-z-]+):`).FindAllStringSubmatch(
		m.texts["Makefile"]+m.texts["test/ci.mk"]+m.texts["test/rare.mk"], -1) {
		targets[match[1]] = true
	}
	if !targets["test"] || !targets["test-all"] || !targets["test-release"] {
		t.Fatalf("targets read from the makefiles: %v", targets)
	}
	use := regexp.MustCompile("(?m)(?:`|^\\$ )make ([a-z-]+)")
	for _, doc := range documents(t, m) {
		for _, match := range use.FindAllStringSubmatch(m.texts[doc], -1) {
			if !targets[match[1]] {
				t.Errorf("%s: unknown make target %s", doc, match[1])
			}
		}
	}
}

// .ci/run makes test-all, whereas GitHub runs each of its parts as a job.
func TestGitHubRunsEveryPartOfTestAll(t *testing.T) {
	t.Parallel()
	workflow, err := os.ReadFile(filepath.Join(moduleRoot, ".github/workflows/ci.yml"))
	if err != nil {
		t.Fatal(err)
	}
	rule := regexp.MustCompile(`(?m)^test-all: ##.*\n((?:\t.*\n)+)`).FindStringSubmatch(
		loadModule(t).texts["test/ci.mk"])
	matrix := regexp.MustCompile(`(?m)^ +target: \[(.*)\]$`).FindStringSubmatch(string(workflow))
	if rule == nil || matrix == nil {
		t.Fatalf("found the rule %q and the matrix %q", rule, matrix)
	}
	parts := slices.DeleteFunc(strings.Fields(rule[1]), func(word string) bool {
		return word == "@$(MAKE)" || strings.HasPrefix(word, "-j")
	})
	if jobs := strings.Split(matrix[1], ", "); !slices.Equal(jobs, parts) {
		t.Errorf("the workflow runs %q, but test-all runs %q", jobs, parts)
	}
}

func TestDependenciesAreDocumented(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	require, _, _ := strings.Cut(m.texts["go.mod"], "\n)\n")
	found := 0
	for _, match := range regexp.MustCompile(`(?m)^\t(\S+) v\S+$`).FindAllStringSubmatch(require, -1) {
		found++
		if !strings.Contains(m.texts["docs/internals/architecture.md"], "`"+match[1]+"`") {
			t.Errorf("docs/internals/architecture.md does not explain the dependency %s", match[1])
		}
	}
	if found < 5 {
		t.Fatalf("only %d dependencies read from go.mod", found)
	}
}

func TestRulesAreDocumented(t *testing.T) {
	t.Parallel()
	m := loadModule(t)
	for _, r := range rules() {
		if !strings.Contains(m.texts["test/lint/doc.go"], "- "+r.name+": ") {
			t.Errorf("doc.go does not list the rule %s: %s", r.name, r.what)
		}
	}
}
