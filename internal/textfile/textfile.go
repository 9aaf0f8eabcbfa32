// Package textfile reads small files of settings, names and PEM blocks, however an editor or shell
// has saved them. It is not for keys and values, whose bytes must not change.
package textfile

import (
	"encoding/binary"
	"os"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// Read is os.ReadFile followed by Normalize.
func Read(path string) ([]byte, error) {
	data, err := os.ReadFile(path)
	return Normalize(data), err
}

// Normalize returns text as UTF-8, with \n as the line ending and no space around lines. It removes
// byte-order marks from every line, because concatenated files have several.
func Normalize(data []byte) []byte {
	text := strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(decode(data))
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		lines[i] = strings.Trim(line, " \t\u00a0\u200b\ufeff")
	}
	return []byte(strings.Join(lines, "\n"))
}

// decode converts UTF-16, which begins with a byte-order mark or an ASCII character.
func decode(data []byte) string {
	if len(data) == 0 || len(data)%2 != 0 {
		return string(data)
	}
	for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
		if first := order.Uint16(data); first == '\ufeff' || first < utf8.RuneSelf {
			units := make([]uint16, len(data)/2)
			for i := range units {
				units[i] = order.Uint16(data[2*i:])
			}
			return string(utf16.Decode(units))
		}
	}
	return string(data)
}
