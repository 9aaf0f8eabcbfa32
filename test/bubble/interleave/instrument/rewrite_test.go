package main

import (
	"go/token"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

const header = `package p; import ("sync"; "sync/atomic")
var (mu sync.RWMutex; a, b atomic.Bool; c chan int; group sync.WaitGroup)
`

func TestEachOperationGetsItsPoints(t *testing.T) {
	t.Parallel()
	fset := token.NewFileSet()
	_, imports, err := list(fset, "sync", "sync/atomic")
	if err != nil {
		t.Fatal(err)
	}
	reach := regexp.MustCompile(`points__\[(\d+)\]\.Reach\(\)|after__\((\d+)`)
	for source, want := range map[string]string{
		"mu.Lock(); mu.Unlock()":          "[before Lock]; mu.Lock(); mu.Unlock(); [after Unlock]",
		"defer mu.RUnlock()":              "defer [after RUnlock]; defer mu.RUnlock()",
		"a.Store(true)":                   "[before Store]; a.Store(true); [after Store]",
		"if a.Load() && b.Load() {}":      "[before Load]; if [after Load], a.Load()) && [after Load], b.Load()) {}",
		"switch { case a.Load(): }":       "switch { case [after Load], a.Load()): }",
		"c <- 1":                          "[before send]; c <- 1; [after send]",
		"<-c":                             "[before receive]; <-c; [after receive]",
		"select { case <-c: }":            "[before select]; select { case <-c: [after select]; }",
		"go a.Store(true)":                "[before go]; go a.Store(true); [after go]",
		"_ = func() { close(c) }":         "_ = func() { [before close]; close(c); [after close] }",
		"group.Add(len(c)); group.Wait()": "group.Add(len(c)); [before Wait]; group.Wait(); [after Wait]",
	} {
		sources := map[string][]byte{"p.go": []byte(header + "func f() { " + source + " }")}
		files, points, err := rewritePackage(fset, imports, "dir", sources)
		if err != nil {
			t.Fatal(err)
		}
		got := reach.ReplaceAllStringFunc(string(files["p.go"]), func(call string) string {
			i, _ := strconv.Atoi(strings.Join(reach.FindStringSubmatch(call)[1:], ""))
			return "[" + strings.TrimPrefix(points[i], "dir/p.go:3 f ") + "]"
		})
		if got = strings.TrimPrefix(got, header); got != "func f() { "+want+" }" {
			t.Errorf("%s became\n%s, want\n%s", source, got, want)
		}
	}
}
