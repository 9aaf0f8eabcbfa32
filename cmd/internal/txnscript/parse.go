package txnscript

import (
	"bytes"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/textfile"
)

// Step is one statement of a script. An if statement includes its branches.
type Step struct {
	line       int
	verb       string // get, put, add, delete, scan, if or rollback
	key, value []byte
	delta      int64
	hex        bool // keys are printed in hex
	expiry     []client.CompareOption

	end      []byte // of a scan, which starts at key
	options  []client.ScanOption
	keysOnly bool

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
	Splitter
	lines []string // those that remain
	line  int      // current line, starting at 1
	hex   bool
}

// scriptError returns a usage error for a line of the script.
func scriptError(line int, format string, args ...any) error {
	return cli.Usagef("line %d: %s", line, fmt.Sprintf(format, args...))
}

// Parse parses a script and checks it against the transaction limits.
func Parse(data []byte, inHex bool) ([]Step, error) {
	text, err := textfile.Decode(data)
	if err != nil {
		return nil, cli.Usagef("%v", err)
	}
	separator := "\n"
	if !bytes.Contains(text, []byte(separator)) {
		separator = "\r"
	}
	return ParseLines(strings.Split(string(text), separator), 1, inHex)
}

// ParseLines is like Parse, for lines whose numbers start at first.
func ParseLines(lines []string, first int, inHex bool) ([]Step, error) {
	s := &parser{Splitter: Splitter{script: true}, lines: lines, line: first - 1, hex: inHex}
	steps, end, err := s.block(0)
	if begin := s.line; end == "begin" && len(steps) == 0 {
		if steps, end, err = s.block(0); err == nil && end == "" {
			err = scriptError(begin, "this begin has no commit: add commit or rollback at the end")
		}
	}
	switch {
	case err != nil:
		return nil, err
	case end == "begin":
		return nil, scriptError(s.line, "a script is one transaction, so begin must come first: use flotilla shell for several")
	case end == "rollback":
		steps = append(steps, Step{line: s.line, verb: end})
	case end != "" && end != "commit":
		return nil, scriptError(s.line, "%s without a matching if: remove it, or add if KEY CONDITION before it", end)
	case len(steps) == 0:
		return nil, cli.Usagef("the script is empty: add statements such as get KEY or put KEY VALUE")
	}
	if l, err := s.next(); err != nil || l.Verb != "" && l.Verb != "exit" {
		return nil, scriptError(s.line, "a script is one transaction, so %s must come last: use flotilla shell for several", end)
	}
	return steps, newLimits().check(steps)
}

// next returns the next statement, which has no verb at the end of the script.
func (s *parser) next() (l Line, err error) {
	for ; len(s.lines) > 0 && l.Verb == ""; s.lines = s.lines[1:] {
		s.line++
		if l, err = s.Split(s.lines[0]); err != nil {
			return l, scriptError(s.line, "%v", err)
		}
	}
	return l, nil
}

// block parses steps until the end of the script or a keyword, which it returns.
func (s *parser) block(depth int) (steps []Step, end string, err error) {
	for {
		l, err := s.next()
		if err != nil || l.Verb == "" {
			return steps, "", err
		}
		switch l.Verb {
		case "then", "else", "end", "begin", "commit", "rollback":
			if len(l.Args) > 0 {
				return nil, "", scriptError(s.line, "%s must be on a line of its own", l.Verb)
			}
			return steps, l.Verb, nil
		case "if":
			if depth == maxDepth {
				return nil, "", scriptError(s.line, "ifs are nested more than %d deep: split the script",
					maxDepth)
			}
			one, err := s.branch(l, depth)
			if err != nil {
				return nil, "", err
			}
			steps = append(steps, one)
		default:
			more, err := s.statement(l)
			if err != nil {
				return nil, "", scriptError(s.line, "%v", err)
			}
			steps = append(steps, more...)
		}
	}
}

func (s *parser) statement(l Line) (steps []Step, err error) {
	cmd := Statement(l.Verb, func(_ *cobra.Command, parsed []Step) error {
		steps = parsed
		return nil
	})
	if cmd == nil {
		return nil, fmt.Errorf("unknown statement %q: a line must start with get, put, add, delete, scan, if, then, else, end or #", cli.ShortWord(l.Verb))
	}
	if s.hex {
		l.Args = append([]string{"--hex"}, l.Args...)
	}
	if err := cmd.ParseFlags(cli.ProtectNegativeNumbers(cmd, l.Args)); err != nil {
		return nil, fmt.Errorf("%w; if it is a key or value, put -- before the key", err)
	}
	if err = cmd.ValidateArgs(cmd.Flags().Args()); err == nil {
		err = cmd.RunE(cmd, cmd.Flags().Args())
	}
	for i := range steps {
		steps[i].line = s.line
	}
	return steps, err
}

// branch parses an if statement up to and including its end keyword. l is the statement's
// first line.
func (s *parser) branch(l Line, depth int) (Step, error) {
	one := Step{line: s.line, verb: "if"}
	for l.Verb == "if" {
		c, err := s.condition(l.Args)
		if err != nil {
			return Step{}, err
		}
		one.conditions = append(one.conditions, c)
		if l, err = s.next(); err != nil {
			return Step{}, err
		}
	}
	if l.Verb != "then" || len(l.Args) > 0 {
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
	case end != "end" && end != "then" && end != "else":
		return Step{}, scriptError(one.line, "this if has no end: close the block with end")
	case end != "end":
		return Step{}, scriptError(s.line, "a second %s for the if on line %d: add end before it",
			end, one.line)
	}
	return one, nil
}

func (s *parser) condition(words []string) (c condition, err error) {
	const usage = "expected if KEY absent, if KEY exists, if KEY = VALUE or if KEY version N"
	if len(words) < 2 {
		return c, scriptError(s.line, "%s", usage)
	}
	c = condition{line: s.line, kind: strings.ToLower(words[1])}
	if c.key, err = parseKey(words[0], s.hex); err != nil {
		return c, scriptError(s.line, "%v", err)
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
	case len(words) == want+1 && words[want] == "then":
		return c, scriptError(s.line, "then must be on a line of its own")
	case len(words) != want:
		return c, scriptError(s.line, "%s; quote words that contain spaces", usage)
	case c.kind == "=":
		c.value = []byte(words[2])
	case c.kind == "version":
		n, err := strconv.ParseUint(words[2], 10, 64)
		if err != nil || n == 0 {
			return c, scriptError(s.line, "invalid version %q: use the number printed by a write or by -o json", words[2])
		}
		c.version = client.Version(n)
	}
	return c, nil
}
