package shellcmd

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"strings"
	"unicode/utf8"
)

// In bracketed paste mode, the terminal sends Escape and a marker before and after pasted text.
const (
	enablePaste, disablePaste = "\x1b[?2004h", "\x1b[?2004l"
	pasteStart, pasteEnd      = "[200~", "[201~"

	keyInterrupt, keyEscape, keyDelete = 0x03, 0x1b, 0x7f
)

// maxEditedBytes limits a line on a terminal, because the editor takes quadratic time to draw it.
const maxEditedBytes = 128 << 10

var errLineTooLong = errors.New("the line is too long to edit: save it in a file, and run flotilla shell < FILE")

// pasteFilter sits between the terminal and the line editor, which would take a pasted control
// character for a key: a tab would disappear, or complete a word to a different key. The filter
// replaces such characters with placeholders. It reads only during a prompt and passes on one line,
// so commands can use the terminal, and the rest of a paste can be discarded.
type pasteFilter struct {
	in         *bufio.Reader
	pasting    bool // between the markers
	discarding bool // until the paste ends
}

// placeholder returns the Unicode picture of a control character. An invisible combining mark
// distinguishes it from a picture in the user's text.
func placeholder(c byte) string { return string('␀'+rune(min(c, ' '+1))) + "\u034f" }

func isControl(c byte) bool { return c < ' ' || c == keyDelete }

// restoreControls replaces the placeholders in an edited line.
func restoreControls(line string) string {
	for c := range byte(utf8.RuneSelf) {
		if isControl(c) {
			line = strings.ReplaceAll(line, placeholder(c), string(rune(c)))
		}
	}
	return line
}

// copyLine copies input to the editor, up to a key that ends the prompt.
func (f *pasteFilter) copyLine(editor io.Writer) error {
	var pending []byte
	size := 0
	for done := false; !done; {
		c, err := f.in.ReadByte()
		if err != nil {
			return err
		}
		switch size++; {
		case c == keyEscape && f.marker():
			done, c = size > maxEditedBytes, '\n'
		case c == keyInterrupt && (!f.pasting || f.in.Buffered() == 0): // a marker may be lost
			done, f.pasting, f.discarding = true, false, false
		case f.discarding:
			size = 0
		case c == '\r' || c == '\n':
			done, c = true, '\n'
		case size > maxEditedBytes:
			pending = nil
		case isControl(c) && f.pasting, c == '\t' && f.textFollows():
			pending = append(pending, placeholder(c)...)
		default:
			pending = append(pending, c)
		}
		if done {
			pending = append(pending, c)
		}
		if done || !f.pasting && f.in.Buffered() == 0 {
			if _, err := editor.Write(pending); err != nil {
				return err
			}
			pending = pending[:0]
		}
	}
	if size > maxEditedBytes {
		return errLineTooLong
	}
	return nil
}

// marker consumes the marker after an Escape, if there is one.
func (f *pasteFilter) marker() bool {
	want := pasteEnd
	if !f.pasting {
		if want = pasteStart; f.in.Buffered() == 0 {
			return false // the Escape key
		}
	}
	if !f.follows(want) {
		return false
	}
	_, _ = f.in.Discard(len(want)) // already buffered
	f.pasting, f.discarding = !f.pasting, false
	return true
}

// follows waits for input only while that could still be text.
func (f *pasteFilter) follows(text string) bool {
	for n := 1; n <= len(text); n++ {
		if next, _ := f.in.Peek(n); string(next) != text[:n] {
			return false
		}
	}
	return true
}

// textFollows detects a pasted tab on a terminal that sends no markers: more text has arrived with
// it, whereas a user waits for the completion.
func (f *pasteFilter) textFollows() bool {
	rest, _ := f.in.Peek(f.in.Buffered())
	rest = bytes.TrimRight(rest, "\r\n")
	return len(rest) > 0 && !isControl(rest[len(rest)-1])
}

// discardPaste drops the rest of the current paste, and reports whether there is any.
func (f *pasteFilter) discardPaste() bool {
	f.discarding = f.pasting
	rest, _ := f.in.Peek(f.in.Buffered())
	return f.pasting && !bytes.HasPrefix(bytes.TrimSpace(rest), []byte("\x1b"+pasteEnd))
}
