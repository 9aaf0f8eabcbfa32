package api

import (
	"bytes"
	"encoding/json"
	"strings"
)

// isBytesField reports whether a JSON name is that of a field with keys or values, in any message.
func isBytesField(name []byte) bool {
	switch string(name) {
	case "key", "keys", "read_keys", "readKeys", "value", "put", "prefix", "start", "end",
		"delimiter":
		return true
	}
	return false
}

// refuseText rejects a key or value that protojson has decoded as base64, although no encoder
// produces it. It is probably text, and would be stored garbled. body must be a valid request.
func refuseText(body []byte) error {
	var field []byte
	for {
		text, rest, found := nextString(body)
		if !found {
			return nil
		}
		body = bytes.TrimLeft(rest, " \t\r\n")
		if bytes.HasPrefix(body, []byte(":")) {
			field = text
		} else if isBytesField(field) && hasStrayBits(text) {
			return invalidf("the field %q is not valid base64: encode keys and values, or add ?encoding=text to the URL", field)
		}
	}
}

// nextString returns the first string in valid JSON, and what follows it.
func nextString(body []byte) (text, rest []byte, found bool) {
	start := bytes.IndexByte(body, '"')
	if start < 0 {
		return nil, nil, false
	}
	text, rest, _ = bytes.Cut(body[start+1:], []byte(`"`))
	if bytes.IndexByte(text, '\\') < 0 {
		return text, rest, true
	}
	end := start + 1
	for ; body[end] != '"'; end++ {
		if body[end] == '\\' {
			end++
		}
	}
	var unescaped string
	_ = json.Unmarshal(body[start:end+1], &unescaped) // it is valid
	return []byte(unescaped), body[end+1:], true
}

// hasStrayBits reports whether the last digit of base64 sets bits that belong to no byte (RFC 4648,
// section 3.5). The digits without such bits are the same in both alphabets.
func hasStrayBits(text []byte) bool {
	text = bytes.TrimRight(text, "=\r\n")
	switch (len(text) - bytes.Count(text, []byte("\n")) - bytes.Count(text, []byte("\r"))) % 4 {
	case 2:
		return strings.IndexByte("AQgw", text[len(text)-1]) < 0
	case 3:
		return strings.IndexByte("AEIMQUYcgkosw048", text[len(text)-1]) < 0
	}
	return false
}
