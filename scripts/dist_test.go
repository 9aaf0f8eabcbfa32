package scripts

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"testing"
)

func TestPackagedDocsHaveNoDeadLinks(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("scripts/dist needs GNU tar")
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	programs, out := t.TempDir(), t.TempDir()
	for _, name := range []string{"flotilla", "flotilla-node", "flotilla-loadtest"} {
		if err := os.Symlink(self, filepath.Join(programs, name)); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.Command("bash", "-c", `./dist "$0" && tar xzf "$0"/*.tar.gz -C "$0"`, out)
	cmd.Env = append(os.Environ(), "PROGRAMS="+programs, "ARCHS="+runtime.GOARCH, "FORMATS=tar.gz",
		"SHARE="+t.TempDir())
	if text, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, text)
	}
	pages, _ := filepath.Glob(filepath.Join(out, "flotilla-*", "docs", "*", "*.md"))
	if len(pages) == 0 {
		t.Fatal("the archive has no docs")
	}
	if found, _ := filepath.Glob(filepath.Join(out, "flotilla-*", "THIRD-PARTY-NOTICES")); len(found) != 1 {
		t.Error("the archive has no third-party notices")
	}
	link := regexp.MustCompile(`\]\(([^)#:]+)[)#]`)
	code := regexp.MustCompile("(?s)```.*?```") // f[T](x) is not a link
	for _, page := range pages {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range link.FindAllStringSubmatch(code.ReplaceAllString(string(text), ""), -1) {
			if _, err := os.Stat(filepath.Join(filepath.Dir(page), m[1])); err != nil {
				t.Errorf("%s links to %s, which is not in the archive", filepath.Base(page), m[1])
			}
		}
	}
}
