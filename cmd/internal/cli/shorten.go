package cli

import (
	"fmt"
	"strings"
)

const (
	// maxNameBytes is more than the length of any command or variable name.
	maxNameBytes = 64
	// maxMessageBytes is more than the length of any message that does not quote oversized input.
	maxMessageBytes = 8 << 10
	// keptBytes is how much remains of each end of such a message: the cause, and the remedy.
	keptBytes = 300
)

// ShortWord truncates a word that should have been a name, for a message.
func ShortWord(word string) string {
	if len(word) <= maxNameBytes {
		return word
	}
	return strings.ToValidUTF8(word[:maxNameBytes], "") + "..."
}

// ErrorText returns an error's message without secrets. Any parser may quote its input, so the
// middle of an oversized message is omitted here.
func ErrorText(err error) string {
	text := RedactSecrets(err.Error())
	if len(text) <= maxMessageBytes {
		return text
	}
	return strings.ToValidUTF8(fmt.Sprintf("%s[%d bytes omitted]%s",
		text[:keptBytes], len(text)-2*keptBytes, text[len(text)-keptBytes:]), "")
}
