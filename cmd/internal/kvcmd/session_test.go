package kvcmd

import (
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

func TestSessionIDsAreHexadecimalOrDecimal(t *testing.T) {
	t.Parallel()
	for text, want := range map[string][]client.SessionID{
		"252D1eeaa6d86586":     {0x252d1eeaa6d86586},
		"18000000000000000001": {18000000000000000001},
		"1234567890123456":     {0x1234567890123456, 1234567890123456},
		"0x1234567890123456":   {0x1234567890123456},
	} {
		if got, err := parseSessionIDs([]string{text}); err != nil || !slices.Equal(got[0], want) {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
}
