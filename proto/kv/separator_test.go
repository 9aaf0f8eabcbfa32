package kv

import "testing"

func TestASeparatorIsTheShortestPrefixAboveTheLowerKey(t *testing.T) {
	t.Parallel()
	for _, c := range [][3]string{
		{" in/ann", " in/bob", " in/b"}, {" in", " in/bob", " in/"}, {" a\xff", " b\x00", " b"},
		{" same", " same", " same"}, {" b", " ab", " ab"}, {" ab", " a", " a"}, {"\x18aa", "\x18bb", "\x18bb"},
	} {
		if got := Separator([]byte(c[0]), []byte(c[1])); string(got) != c[2] {
			t.Errorf("between %q and %q: got %q, want %q", c[0], c[1], got, c[2])
		}
	}
}
