package txnscript

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// ErrNotUTF8 rejects a line in another encoding.
var ErrNotUTF8 = errors.New(`the line is not valid UTF-8: write other bytes in double quotes, as in "\xff"`)

// Line is a statement, or any other command of the shell.
type Line struct {
	Verb string   // "" if the line is blank or a comment
	Args []string // for a flag parser: operands that resemble flags follow "--"
}

// Splitter splits consecutive lines. The zero value suits the shell.
type Splitter struct {
	script     bool // of flotilla txn, where a line cannot be a request for help
	semicolons bool // the transaction started with "begin;"
}

// Split removes a line's quotes and comment. It returns the verb even with an error.
func (s *Splitter) Split(text string) (l Line, err error) {
	text = strings.Trim(strings.TrimPrefix(text, "\ufeff"), " \t\r")
	words, err := s.words(text)
	l.Verb, words = CutVerb(words)
	plain := err == nil && isPlain(l.Verb, words)
	comment := findComment(l.Verb, words)
	switch {
	case hasStrayReturn(text, words):
		return l, errors.New("the line contains a carriage return: use one kind of line ending")
	case strings.HasPrefix(text, "#"):
		return Line{}, nil
	case comment >= 0 && !plain:
		text, words = text[:words[comment].Start], words[:comment]
		plain = isPlain(l.Verb, words)
	case err != nil:
		return l, err
	}
	if !utf8.ValidString(text) {
		return l, ErrNotUTF8
	}
	if l.Verb == "" && text != "" && text != "flotilla" && text != ";" {
		return l, errors.New("the line does not start with a command")
	}
	if err := s.checkSemicolon(l.Verb, text); err != nil {
		return l, err
	}
	literal := plain && !s.hasFlag(l.Verb, words)
	if literal && l.Verb != "if" {
		l.Args = []string{"--"}
	}
	for _, w := range words {
		if literal && !w.quoted() {
			w.Text = w.raw
		}
		l.Args = append(l.Args, w.Text)
	}
	if plain {
		return l, nil
	}
	return l, checkAmbiguity(l.Verb, words)
}

// findComment returns the index of the # that begins a comment, or -1. A # is data where the
// command would be incomplete without it, and as a prefix that flags follow.
func findComment(verb string, words []Word) int {
	required := map[string]int{"put": 2, "cas": 2, "get": 1, "add": 1}[verb]
	takesPrefix := verb == "scan" || verb == "count" || verb == "watch"
	for i, w := range words {
		beforeFlag := i+1 < len(words) && anyFlag.MatchString(words[i+1].raw)
		switch {
		case w.raw != "#":
		case i > 0 && dataFlag.MatchString(words[i-1].raw):
		case i < required && (beforeFlag || verb == "cas" || verb == "add"):
		case i == 0 && takesPrefix && beforeFlag:
		default:
			return i
		}
	}
	return -1
}

// words is like Words, but accepts a value such as --re="\d", which would be invalid as a flag.
func (s *Splitter) words(text string) ([]Word, error) {
	words, err := Words(text)
	if err != nil {
		data, dataErr := splitWords(text, false)
		verb, rest := CutVerb(data)
		if dataErr == nil && isPlain(verb, rest) && !s.hasFlag(verb, rest) {
			return data, nil
		}
	}
	return words, err
}

// kvVerb matches the verbs before which the word kv is dropped.
var kvVerb = regexp.MustCompile(`^(put|get|scan|count|watch|cas|add|txn|export|import|del)$`)

// CutVerb accepts the habits of other shells: a pasted "flotilla kv", "GET" and "commit;".
func CutVerb(words []Word) (verb string, rest []Word) {
	if len(words) > 0 && words[0].Text == "flotilla" {
		words = words[1:]
	}
	if len(words) == 0 {
		return "", nil
	}
	if verb = canonical(words[0].Text); verb == "kv" && len(words) > 1 {
		if sub := canonical(words[1].Text); kvVerb.MatchString(sub) {
			return sub, words[2:]
		}
	}
	return verb, words[1:]
}

func canonical(verb string) string {
	if strings.HasPrefix(verb, "-") {
		return verb
	}
	verb = strings.ToLower(strings.TrimSuffix(verb, ";"))
	aliases := map[string]string{"delete": "del", "abort": "rollback", "quit": "exit"}
	return cmp.Or(aliases[verb], verb)
}

// hasStrayReturn reports whether a carriage return outside quotes joins two lines.
func hasStrayReturn(text string, words []Word) bool {
	n := strings.Count(text, "\r")
	for _, w := range words {
		if w.quoted() {
			n -= strings.Count(w.raw, "\r")
		}
	}
	return n > 0
}

// isPlain reports whether a statement has exactly the words that it requires. They are then keys
// and values, even if they start with # or a dash.
func isPlain(verb string, words []Word) bool {
	switch verb {
	case "get", "del":
		return len(words) == 1
	case "scan", "count", "watch": // as an empty comment, this prefix would select every key
		return len(words) == 1 && words[0].raw == "#"
	case "put":
		return len(words) == 2
	case "if":
		compares := len(words) > 1 && (words[1].Text == "=" || words[1].Text == "version")
		return len(words) == 2 || len(words) == 3 && compares
	}
	return false
}

var (
	spanFlag = regexp.MustCompile(`^(--all$|["']?--(prefix|start|end)=)`)
	putFlag  = regexp.MustCompile(`^(-h$|-o=?(json|table)$|` +
		`--(ttl|keep-ttl|hex|help|output|timeout|context|endpoints|certs|user)(=|$))`)
	anyFlag = regexp.MustCompile(`^--?[a-z]`)
	// bareFlag matches a flag whose value, if it has one, is the next word.
	bareFlag = regexp.MustCompile(`^(-[a-z]|--[a-z][^=]*)$`)
	// dataFlag matches a flag whose value is a key or a value.
	dataFlag = regexp.MustCompile(`^--(prefix|start|start-after|end|delimiter|if-value)$`)
	// notAKey matches the comments, separators and quotes of other languages.
	notAKey = regexp.MustCompile(`^(#|//|/\*|[“‘—]|(&&|\|\|?|>>?)$)|[;#]$|\x{a0}#`)
)

// hasFlag reports whether a plain statement has a flag in place of an operand.
func (s *Splitter) hasFlag(verb string, words []Word) bool {
	if verb == "del" && spanFlag.MatchString(words[0].raw) {
		return true
	}
	key, last := words[0].raw, words[len(words)-1].raw
	return !s.script && verb != "if" &&
		(key == "--" || anyFlag.MatchString(key) || putFlag.MatchString(last))
}

// checkSemicolon rejects "put a 1;" after "begin;". Elsewhere a value may end with a semicolon.
func (s *Splitter) checkSemicolon(verb, text string) error {
	ends := strings.HasSuffix(strings.TrimRight(text, " \t"), ";")
	switch verb {
	case "begin", "commit", "rollback":
		s.semicolons = ends && verb == "begin"
	case "get", "put", "add", "del", "if":
		if ends && s.semicolons {
			return errors.New("the final ; would be part of the key or value: remove it, or quote the word")
		}
	}
	return nil
}

// checkAmbiguity rejects a word that could be either an argument or the start of a comment.
func checkAmbiguity(verb string, words []Word) error {
	// Global flags may precede the command. They all have a value.
	for len(words) > 0 && (verb == "kv" || anyFlag.MatchString(verb)) {
		if bareFlag.MatchString(verb) {
			words = words[1:]
		}
		verb, words = CutVerb(words)
	}
	// The number of leading operands that can only be data.
	data := map[string]int{
		"put": 2, "cas": 2, "get": 1, "add": 1, "scan": 1, "count": 1, "watch": 1, "lock": 1,
	}[verb]
	operands, afterFlag, onlyKeys := 0, false, false
	for i, w := range words {
		flag := !onlyKeys && anyFlag.MatchString(w.raw)
		ambiguous := w.raw[0] == '#' && operands >= data
		if verb == "del" && !w.quoted() && !flag { // every further word would be deleted
			dashes := w.raw == "--" && operands > 0 && i+1 < len(words) &&
				!strings.HasPrefix(words[i+1].Text, "-")
			ambiguous = dashes || notAKey.MatchString(w.raw)
		}
		if ambiguous && !afterFlag {
			return fmt.Errorf("%q is ambiguous: quote it if it is an argument; a line has one command, and a comment starts with # between spaces", cli.ShortWord(w.Text))
		}
		if !flag && !afterFlag && w.raw != "--" {
			operands++
		}
		afterFlag = flag && bareFlag.MatchString(w.raw)
		onlyKeys = onlyKeys || verb == "del" && w.raw == "--"
	}
	return nil
}
