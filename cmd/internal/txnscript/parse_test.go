package txnscript

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"strconv"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestSyntaxErrorsNameLineAndRemedy(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", client.MaxKeyBytes+1)
	for text, want := range map[string]string{
		"":                                   "the script is empty: add statements such as",
		"# nothing\r\n\r\n":                  "the script is empty",
		"get a\nput b":                       "line 2: expected put KEY VALUE",
		"put a b c":                          "quote words that contain spaces",
		"get a #note":                        `line 1: "#note" is ambiguous`,
		"\n\nset a b":                        `line 3: unknown statement "set"`,
		"begin\nput a 1":                     "line 1: this begin has no commit",
		"put a 1\nbegin\ncommit":             "line 2: a script is one transaction",
		"begin\nget a\ncommit\nget b":        "line 4: a script is one transaction",
		"watch a":                            "a line must start with get, put",
		"add a 1.5":                          `line 1: invalid DELTA "1.5"`,
		"begin;\nadd a;\ncommit;":            "line 2: the final ; would be part of the key",
		"get ''":                             "line 1: the key is empty",
		"get " + long:                        "the limit is",
		"get \"a":                            `the closing " is missing`,
		"get 'a'b":                           "add a space",
		`get "\q"`:                           `has an invalid escape: the escapes are \n`,
		"get \xff":                           "line 1 is not valid text",
		"if a absent\nput a b":               "line 1: this if has no then",
		"if a absent":                        "line 1: this if has no then",
		"if a absent then\nend":              "line 1: then must be on a line of its own",
		"if a absent\nthen put a b\nend":     "line 1: this if has no then",
		"if a absent\nthen\nput a b":         "line 1: this if has no end",
		"if a absent\nthen\nelse\nelse\nend": "line 4: a second else for the if on line 1",
		"get a\nend":                         "line 2: end without a matching if",
		"if a is b\nthen\nend":               `unknown condition "is": expected if KEY absent`,
		"if a =\nthen\nend":                  "line 1: expected if KEY absent",
		"if a":                               "line 1: expected if KEY absent",
		"if a version x\nthen\nend":          `invalid version "x"`,
		"if a exists\nthen\nend now":         "end must be on a line of its own",
		strings.Repeat("if a exists\nthen\n", 101): "line 201: ifs are nested more than 100 deep",
	} {
		if _, err := Parse([]byte(text), false); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.60q: %v, want %q", text, err, want)
		} else if cli.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%.60q: exit code %d", text, cli.ExitCode(err))
		}
	}
	if _, err := Parse([]byte("get xyz"), true); err == nil || !strings.Contains(err.Error(), "line 1: ") {
		t.Errorf("a key that is not hex: %v", err)
	}
}

func TestParseChecksTransactionLimits(t *testing.T) {
	t.Parallel()
	lines := func(format string, n int) string {
		var b strings.Builder
		for i := range n {
			fmt.Fprintf(&b, format+"\n", i)
		}
		return b.String()
	}
	const most = client.MaxTxnWrites - 96
	value := strings.Repeat("v", 1<<20)
	for text, want := range map[string]string{
		lines("put k%d v", client.MaxTxnWrites+1):                                                      "line 32769: a transaction writes at most 32768 keys",
		"put k v\n" + lines("get k%d", client.MaxTxnReads+1):                                           "line 32770: a transaction that writes reads at most 32768 keys",
		lines("put k%d "+value, 33):                                                                    "line 32: a transaction writes at most 32 MiB",
		lines("put k%d v", client.MaxTxnWrites):                                                        "",
		strings.Repeat("put k "+value+"\n", 40):                                                        "",
		lines("put k%d v", most) + "if a exists\nthen\n" + lines("delete x%d", 97) + "end":             "line 32771: ",
		"if a exists\nthen\n" + lines("put k%d v", most) + "else\n" + lines("put x%d v", most) + "end": "",
	} {
		_, err := Parse([]byte(text), false)
		if want == "" && err != nil || want != "" && (err == nil || !strings.HasPrefix(err.Error(), want)) {
			t.Errorf("%.20q of %d bytes: %v, want %q", text, len(text), err, want)
		}
	}
}

// scripts generates random scripts and their expected parse.
type scripts struct {
	*rand.Rand
	text strings.Builder
	line int
}

// word returns a random word, and writes it with randomly chosen quoting.
func (s *scripts) word() []byte {
	const letters = "ab7/#=\"'\\ \t\x00é🙂"
	runes := []rune(letters)
	var b strings.Builder
	for range 1 + s.IntN(6) {
		b.WriteRune(runes[s.IntN(len(runes))])
	}
	word := b.String()
	s.text.WriteString([]string{" ", "\t", "  "}[s.IntN(3)])
	bare := !strings.ContainsAny(word, " \t") && !strings.ContainsAny(word[:1], `"'`)
	switch {
	case strings.Contains(word, "\x00"): // NUL bytes would suggest another encoding
		s.text.WriteString(strconv.Quote(word))
	case bare && s.IntN(2) == 0:
		s.text.WriteString(word)
	case !strings.Contains(word, "'") && s.IntN(2) == 0:
		s.text.WriteString("'" + word + "'")
	default:
		s.text.WriteString(strconv.Quote(word))
	}
	return []byte(word)
}

func (s *scripts) begin(words string) int {
	for s.IntN(4) == 0 {
		s.text.WriteString([]string{"\n", "  # put a b\n", " \t\r\n"}[s.IntN(3)])
		s.line++
	}
	s.text.WriteString(strings.Repeat(" ", s.IntN(3)) + words)
	s.line++
	return s.line
}

func (s *scripts) end() { s.text.WriteString([]string{"\n", "\r\n", " \n"}[s.IntN(3)]) }

func (s *scripts) steps(depth int) (all []Step) {
	for range 1 + s.IntN(4) {
		one := Step{verb: []string{"get", "put", "delete", "if"}[s.IntN(4-min(depth/3, 1))]}
		if one.verb != "if" {
			one.line = s.begin(one.verb)
			one.key = s.word()
			if one.verb == "put" {
				one.value = s.word()
			}
			s.end()
			all = append(all, one)
			continue
		}
		for range 1 + s.IntN(2) {
			c := condition{line: s.begin("if"), key: s.word()}
			c.kind = []string{"absent", "exists", "=", "version"}[s.IntN(4)]
			s.text.WriteString(" " + c.kind)
			switch c.kind {
			case "=":
				c.value = s.word()
			case "version":
				c.version = client.Version(1 + s.Uint64N(1000))
				fmt.Fprintf(&s.text, " %d", c.version)
			}
			s.end()
			one.conditions = append(one.conditions, c)
		}
		one.line = one.conditions[0].line
		s.begin("then")
		s.end()
		one.then = s.steps(depth + 1)
		if one.hasElse = s.IntN(2) == 0; one.hasElse {
			s.begin("else")
			s.end()
			one.alternative = s.steps(depth + 1)
		}
		s.begin("end")
		s.end()
		all = append(all, one)
	}
	return all
}

func TestParseRandomScripts(t *testing.T) {
	t.Parallel()
	for seed := range uint64(2000) {
		s := &scripts{Rand: rand.New(rand.NewPCG(seed, 1))}
		if s.IntN(4) == 0 {
			s.text.WriteString("\ufeff")
		}
		want := s.steps(0)
		text := s.text.String()
		got, err := Parse([]byte(text), false)
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Fatalf("seed %d: %v\n%q\n%+v\n%+v", seed, err, text, got, want)
		}
		// A corrupted script either parses or fails with a line number.
		bytes := []byte(text)
		for range 1 + s.IntN(3) {
			at := s.IntN(len(bytes))
			bytes = append(bytes[:at], bytes[min(at+s.IntN(9), len(bytes)):]...)
			if len(bytes) == 0 {
				break
			}
		}
		if _, err := Parse(bytes, false); err != nil && !strings.HasPrefix(err.Error(), "line ") &&
			!strings.HasPrefix(err.Error(), "the script is empty") {
			t.Fatalf("seed %d: %q: %v", seed, bytes, err)
		}
	}
}
