package scripts

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// To run the other tests with an old bash, put it first on PATH.
func TestScriptsSuitMacOS(t *testing.T) {
	t.Parallel()
	guardedArray := regexp.MustCompile(`\$\{\w+\[@\]\+"\$\{\w+\[@\]\}"\}`)
	comment := regexp.MustCompile(`(^|\s)#.*`)
	for _, rule := range []struct{ pattern, example, problem string }{
		{`\b(mapfile|readarray|coproc|globstar|lastpipe|inherit_errexit|wait -n)\b`, "mapfile a", "needs bash 4"},
		{`\b(declare|local|typeset) -\w*[Aglnu]`, "local -A a", "needs bash 4"},
		{`\$\{?(EPOCH[A-Z]+|BASHPID|SRANDOM)\b([^:]|$)`, "$EPOCHSECONDS", "needs a default"},
		{`\$\{\w+([,^]|@\w|\[-|:\d*:-\d)`, "${a,,}", "needs bash 4"},
		{`\|&|&>>|;&|\[ -v |\s\{\w+\}[<>]|%\(.*\)T|\bread .*-t ?\d*\.`, "a |& b", "needs bash 4"},
		{`\$\{\w+\[@\]\}`, `"${a[@]}"`, `fails for an empty array: write ${a[@]+"${a[@]}"}`},
		{`\b(readlink -[fem]|sed -[ir]|stat -c|date (-u )?-d|grep -\w*P|head -n -)|%N`, "sed -i", "needs GNU tools"},
		{`(^|[\s(|])(realpath|timeout|nproc|tac|sha256sum)[\s)]`, "$(nproc)", "needs GNU tools"},
	} {
		pattern := regexp.MustCompile(rule.pattern)
		if !pattern.MatchString(rule.example) {
			t.Errorf("%s does not match %s", pattern, rule.example)
		}
		for _, file := range []string{
			"cluster", "released/build", "../Makefile", "../test/ci.mk", "../test/rare.mk",
		} {
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for i, line := range strings.Split(guardedArray.ReplaceAllString(string(text), ""), "\n") {
				if found := pattern.FindString(comment.ReplaceAllString(line, "")); found != "" {
					t.Errorf("%s:%d: %s %s", file, i+1, found, rule.problem)
				}
			}
		}
	}
}
