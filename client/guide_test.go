package client_test

import (
	"os"
	"strings"
	"testing"
)

func TestTheGuideShowsTheTestedCache(t *testing.T) {
	t.Parallel()
	read := must[[]byte](t)
	_, section, _ := strings.Cut(string(read(os.ReadFile("../docs/guide/watch.md"))), "## A cache")
	_, code, _ := strings.Cut(section, "```go\n")
	code, _, _ = strings.Cut(code, "```")
	if code == "" || !strings.Contains(string(read(os.ReadFile("example_cache_test.go"))), code) {
		t.Error("the cache in docs/guide/watch.md differs from that in example_cache_test.go")
	}
}
