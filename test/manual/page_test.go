package manual

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	prompt    = "$ "
	omitted   = "..." // an output line that stands for any number of lines
	interrupt = "^C"  // an output line that marks where the reader presses Ctrl-C
)

// step is a command on a page, with the output shown for it.
type step struct {
	command string
	output  []string
}

// blocks returns the contents of a page's fenced blocks in the given language.
func blocks(page, language string) (all []string) {
	for _, rest := range strings.Split(page, "\n```"+language+"\n")[1:] {
		block, _, _ := strings.Cut(rest, "```")
		all = append(all, block)
	}
	return all
}

// steps returns the commands in a page's console blocks. Here-documents and continued lines are
// part of their command.
func steps(t *testing.T, page string) (all []step) {
	t.Helper()
	hereDocument := regexp.MustCompile(`<<'(\w+)'`)
	delimiter := ""
	for _, line := range lines(strings.Join(blocks(page, "console"), "")) {
		command, isCommand := strings.CutPrefix(line, prompt)
		switch last := len(all) - 1; {
		case delimiter != "":
			all[last].command += "\n" + line
			if line == delimiter {
				delimiter = ""
			}
		case last >= 0 && strings.HasSuffix(all[last].command, `\`):
			all[last].command += "\n" + line
		case isCommand:
			all = append(all, step{command: command})
			if m := hereDocument.FindStringSubmatch(command); m != nil {
				delimiter = m[1]
			}
		case last < 0:
			t.Fatalf("output before the first command: %s", line)
		default:
			all[last].output = append(all[last].output, line)
		}
	}
	if len(all) == 0 {
		t.Fatal("the page has no commands")
	}
	return all
}

func lines(text string) (all []string) {
	for line := range strings.Lines(text) {
		all = append(all, strings.TrimSuffix(line, "\n"))
	}
	return all
}

var (
	version = regexp.MustCompile(`\b\d{18,19}\b`)

	// varying matches the parts of the output that differ between runs.
	varying = regexp.MustCompile(strings.Join([]string{
		`"(cluster_id|raft_term)":"\d+"`,
		`\b[0-9a-f]{16}-[0-9a-f]{16}\b`, // a position
		version.String(),
		`\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)?`, // a time
		`revision \d{14,16}\b`,
		`\br\d+\b`,               // a range ID
		`\d+ n\d( n\d\*?){3} .*`, // a range's generation, leader, three replicas and sizes
		`\d+ B\b`,                // a size
		`live \(n\d [^)]*\)`,     // why a node is down
	}, "|"))
)

// normalize removes column padding, the spaces that protojson adds at random, and varying parts.
func normalize(line string) string {
	line = strings.ReplaceAll(strings.Join(strings.Fields(line), " "), `", "`, `","`)
	return varying.ReplaceAllString(line, "<varies>")
}

// matches reports whether a command's output agrees with the output shown.
func matches(shown, got []string) bool {
	switch {
	case len(shown) == 0:
		return len(got) == 0
	case shown[0] == omitted:
		return matches(shown[1:], got) || len(got) > 0 && matches(shown, got[1:])
	}
	return len(got) > 0 && normalize(shown[0]) == normalize(got[0]) && matches(shown[1:], got[1:])
}

func TestMatches(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		shown, got string
		want       bool
	}{
		{"OK  version 471414392368136192", "OK version 471414392381243392", true},
		{"OK  version 471414392368136192", "OK version 0", false},
		{"r2  8  n2  n1 n2* n3  31 B  1", "r2  9  n1  n1* n2 n3  0 B  0", true},
		{"r2  8  n2  n1 n2* n3  31 B  1", "r2  8  n2  n1 n2*  31 B  1", false},
		{"3 of 3 nodes live", "2 of 3 nodes live", false},
		{"a\n...\nd", "a\nb\nc\nd", true},
		{"a\n...\nd", "a\nb", false},
		{"a", "a\nb", false},
		{"a", "", false},
	} {
		if got := matches(lines(c.shown), lines(c.got)); got != c.want {
			t.Errorf("matches(%q, %q) = %v", c.shown, c.got, got)
		}
	}
}

func TestSteps(t *testing.T) {
	t.Parallel()
	got := steps(t, "\n```console\n$ cat <<'END'\n$ a\nEND\n$ b\nout\n```\n\n```\n$ c\n```\n")
	if len(got) != 2 || got[0].command != "cat <<'END'\n$ a\nEND" ||
		!slices.Equal(got[1].output, []string{"out"}) {
		t.Errorf("steps: %q", got)
	}
}
