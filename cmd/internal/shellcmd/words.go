package shellcmd

import (
	"bytes"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

// flagWithValue matches the start of a word such as --prefix="a b".
var flagWithValue = regexp.MustCompile(`^--[\w-]+=`)

// splitLine splits a line into words, with the quoting of transaction scripts. A comment has none.
func splitLine(line string) ([]string, error) {
	if strings.HasPrefix(strings.TrimLeft(line, " \t"), "#") {
		return nil, nil
	}
	if !utf8.ValidString(line) {
		return nil, cli.Usagef(`the line is not valid UTF-8: write other bytes in double quotes, as in "\xff"`)
	}
	words, _, err := scanWords(line)
	return words, err
}

// scanWords also returns the offset at which the last word begins.
func scanWords(line string) (words []string, last int, err error) {
	for rest := []byte(line); ; {
		if rest = bytes.TrimLeft(rest, " \t"); len(rest) == 0 {
			return words, last, nil
		}
		last = len(line) - len(rest)
		flag := flagWithValue.Find(rest)
		var word []byte
		if word, rest, err = txnscript.CutWord(rest[len(flag):]); err != nil {
			return nil, 0, cli.Usagef("%v", err)
		}
		words = append(words, string(flag)+string(word))
	}
}

// needsQuotes reports whether a word would not be read back, or displayed, as itself.
func needsQuotes(word string) bool {
	return strings.ContainsAny(word, " '") || strconv.Quote(word) != `"`+word+`"`
}
