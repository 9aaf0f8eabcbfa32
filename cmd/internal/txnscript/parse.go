package txnscript

import (
	"bytes"
	"fmt"
	"strconv"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// Step is one statement of a script. An if statement includes its branches.
type Step struct {
	line       int
	verb       string // get, put, delete or if
	key, value []byte

	conditions  []condition // all must hold
	then        []Step
	alternative []Step
	hasElse     bool
}

// condition is one if line.
type condition struct {
	line    int
	key     []byte
	kind    string // absent, exists, = or version
	value   []byte
	version client.Version
}

// maxDepth limits the nesting of if statements.
const maxDepth = 100

// parser parses a script line by line.
type parser struct {
	lines [][]byte
	line  int // current line, starting at 1
	hex   bool
}

// scriptError returns a usage error for a line of the script.
func scriptError(line int, format string, args ...any) error {
	return cli.Usagef("line %d: %s", line, fmt.Sprintf(format, args...))
}

// Parse parses a script and checks it against the transaction limits.
func Parse(data []byte, inHex bool) ([]Step, error) {
	text, err := kvfile.DecodeText(data)
	if err != nil {
		return nil, cli.Usagef("%v", err)
	}
	s := &parser{lines: bytes.Split(text, []byte{'\n'}), hex: inHex}
	steps, end, err := s.block(0)
	switch {
	case err != nil:
		return nil, err
	case end != "":
		return nil, scriptError(s.line, "%s without a matching if: remove it, or add if KEY CONDITION before it", end)
	case len(steps) == 0:
		return nil, cli.Usagef("the script is empty: add statements such as get KEY or put KEY VALUE")
	}
	return steps, newLimits().check(steps)
}

// next returns the words of the next statement, or nil at the end of the script.
func (s *parser) next() (words [][]byte, err error) {
	for s.line < len(s.lines) {
		line := bytes.Trim(s.lines[s.line], " \t\r")
		s.line++
		if len(line) == 0 || line[0] == '#' {
			continue
		}
		if words, err = splitWords(line); err != nil {
			return nil, scriptError(s.line, "%v", err)
		}
		return words, nil
	}
	return nil, nil
}

// block parses steps until the end of the script or a then, else or end keyword, which it returns.
func (s *parser) block(depth int) (steps []Step, end string, err error) {
	for {
		words, err := s.next()
		if err != nil || words == nil {
			return steps, "", err
		}
		var one Step
		switch verb := string(words[0]); verb {
		case "then", "else", "end":
			if len(words) > 1 {
				return nil, "", scriptError(s.line, "%s must be on a line of its own", verb)
			}
			return steps, verb, nil
		case "if":
			if depth == maxDepth {
				return nil, "", scriptError(s.line, "ifs are nested more than %d deep: split the script",
					maxDepth)
			}
			one, err = s.branch(words, depth)
		default:
			one, err = s.operation(verb, words[1:])
		}
		if err != nil {
			return nil, "", err
		}
		steps = append(steps, one)
	}
}

func (s *parser) operation(verb string, arguments [][]byte) (one Step, err error) {
	want, usage := 1, "get KEY"
	switch verb {
	case "get":
	case "put":
		want, usage = 2, "put KEY VALUE"
	case "delete", "del":
		verb, usage = "delete", "delete KEY"
	default:
		return Step{}, scriptError(s.line, "unknown statement %q%s: a line must start with get, put, delete, if, then, else, end or #", verb, suggestVerb(verb))
	}
	if len(arguments) != want {
		hint := ""
		if len(arguments) > want && bytes.HasPrefix(arguments[want], []byte{'#'}) {
			hint = "; a comment needs a line of its own, because keys and values may start with #"
		}
		return Step{}, scriptError(s.line, "expected %s; quote words that contain spaces%s", usage,
			hint)
	}
	one = Step{line: s.line, verb: verb}
	if one.key, err = s.key(arguments[0]); err == nil && want > 1 {
		one.value = arguments[1]
	}
	return one, err
}

// suggestVerb returns a hint if word is a synonym for get, put or delete.
func suggestVerb(word string) string {
	switch verb := cli.KVVerb(word); verb {
	case "get", "put":
		return fmt.Sprintf(" (did you mean %s?)", verb)
	case "del":
		return " (did you mean delete?)"
	}
	return ""
}

func (s *parser) key(word []byte) ([]byte, error) {
	key, err := cli.ParseKey(string(word), s.hex)
	switch {
	case err != nil:
		return nil, scriptError(s.line, "%v", err)
	case len(key) == 0:
		return nil, scriptError(s.line, "the key is empty")
	case len(key) > client.MaxKeyBytes:
		return nil, scriptError(s.line, "the key has %d bytes, the limit is %d", len(key),
			client.MaxKeyBytes)
	}
	return key, nil
}

// branch parses an if statement up to and including its end keyword. words holds the statement's
// first line.
func (s *parser) branch(words [][]byte, depth int) (Step, error) {
	one := Step{line: s.line, verb: "if"}
	for string(words[0]) == "if" {
		c, err := s.condition(words[1:])
		if err != nil {
			return Step{}, err
		}
		one.conditions = append(one.conditions, c)
		if words, err = s.next(); err != nil {
			return Step{}, err
		}
		if words == nil {
			words = [][]byte{nil}
		}
	}
	if string(words[0]) != "then" || len(words) > 1 {
		return Step{}, scriptError(one.line, "this if has no then: put then on its own line after the conditions, and close the block with end")
	}
	var end string
	var err error
	if one.then, end, err = s.block(depth + 1); err == nil && end == "else" {
		one.hasElse = true
		one.alternative, end, err = s.block(depth + 1)
	}
	switch {
	case err != nil:
		return Step{}, err
	case end == "":
		return Step{}, scriptError(one.line, "this if has no end: close the block with end")
	case end != "end":
		return Step{}, scriptError(s.line, "a second %s for the if on line %d: add end before it",
			end, one.line)
	}
	return one, nil
}

func (s *parser) condition(words [][]byte) (c condition, err error) {
	const usage = "expected if KEY absent, if KEY exists, if KEY = VALUE or if KEY version N"
	if len(words) < 2 {
		return c, scriptError(s.line, "%s", usage)
	}
	c = condition{line: s.line, kind: string(words[1])}
	if c.key, err = s.key(words[0]); err != nil {
		return c, err
	}
	want := 2
	switch c.kind {
	case "absent", "exists":
	case "=", "version":
		want = 3
	default:
		return c, scriptError(s.line, "unknown condition %q: %s", c.kind, usage)
	}
	switch {
	case len(words) == want+1 && string(words[want]) == "then":
		return c, scriptError(s.line, "then must be on a line of its own")
	case len(words) != want:
		return c, scriptError(s.line, "%s; quote words that contain spaces", usage)
	case c.kind == "=":
		c.value = words[2]
	case c.kind == "version":
		n, err := strconv.ParseUint(string(words[2]), 10, 64)
		if err != nil || n == 0 {
			return c, scriptError(s.line, "invalid version %q: use the number printed by a write or by -o json", words[2])
		}
		c.version = client.Version(n)
	}
	return c, nil
}

// splitWords splits a line at spaces and tabs.
func splitWords(line []byte) (words [][]byte, err error) {
	for {
		if line = bytes.TrimLeft(line, " \t"); len(line) == 0 {
			return words, nil
		}
		var word []byte
		if word, line, err = CutWord(line); err != nil {
			return nil, err
		}
		words = append(words, word)
	}
}

// CutWord removes the word at the start of line. Single-quoted words are literal; double-quoted
// words use Go escapes, like the keys that other commands print.
func CutWord(line []byte) (word, rest []byte, err error) {
	if len(line) == 0 || line[0] != '"' && line[0] != '\'' {
		end := bytes.IndexAny(line, " \t")
		if end < 0 {
			end = len(line)
		}
		return line[:end], line[end:], nil
	}
	quote, end := line[0], closingQuote(line)
	if end < 0 {
		return nil, nil, fmt.Errorf("the closing %c is missing", quote)
	}
	word, rest = line[1:end], line[end+1:]
	if len(rest) > 0 && rest[0] != ' ' && rest[0] != '\t' {
		return nil, nil, fmt.Errorf("%q follows a closing %c: add a space, or quote the whole word", rest, quote)
	}
	if quote == '"' {
		text, err := strconv.Unquote(string(line[:end+1]))
		if err != nil {
			return nil, nil, fmt.Errorf(`%s has an invalid escape: the escapes are \n, \t, \", \\ and \x00 to \xff, and single-quoted words need none`, humanize.Printable(string(line[:end+1])))
		}
		word = []byte(text)
	}
	return word, rest, nil
}

// closingQuote returns the index of the quote that matches line[0], or -1.
func closingQuote(line []byte) int {
	for i := 1; i < len(line); i++ {
		switch {
		case line[i] == line[0]:
			return i
		case line[i] == '\\' && line[0] == '"':
			i++
		}
	}
	return -1
}
