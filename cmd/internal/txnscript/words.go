package txnscript

import (
	"bytes"
	"fmt"
	"regexp"
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// Word is a word of a line.
type Word struct {
	Text  string // without quotes and escapes
	Start int    // offset in the line
	Flag  string // the start of a word such as --prefix="a b", up to the equals sign
	raw   string // as written
}

func (w Word) quoted() bool { return w.raw[0] == '"' || w.raw[0] == '\'' }

var flagWithValue = regexp.MustCompile(`^--[\w-]{1,64}=`)

// Words splits a line at spaces and tabs. With an error, it returns the words before the error.
func Words(line string) ([]Word, error) { return splitWords(line, true) }

func splitWords(line string, flags bool) (words []Word, err error) {
	for rest := []byte(line); ; {
		if rest = bytes.TrimLeft(rest, " \t"); len(rest) == 0 {
			return words, nil
		}
		w := Word{Start: len(line) - len(rest)}
		if flags {
			w.Flag = string(flagWithValue.Find(rest))
		}
		var text []byte
		if text, rest, err = cutWord(rest[len(w.Flag):]); err != nil {
			return words, err
		}
		w.Text, w.raw = w.Flag+string(text), line[w.Start:len(line)-len(rest)]
		words = append(words, w)
	}
}

// cutWord removes the word at the start of line. Single-quoted words are literal; double-quoted
// words use Go escapes, like the keys that other commands print.
func cutWord(line []byte) (word, rest []byte, err error) {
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
