// Package bytesize provides a flag type for sizes such as 64MiB.
package bytesize

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// Size is a number of bytes, written as 512KiB, 64MiB, 2GiB or 1000.
type Size int64

var _ pflag.Value = (*Size)(nil)

// units returns the suffixes. Each comes before any that it ends with.
func units() []struct {
	suffix string
	bytes  int64
} {
	return []struct {
		suffix string
		bytes  int64
	}{
		{"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"TiB", 1 << 40},
		{"Gi", 1 << 30}, {"Mi", 1 << 20}, {"Ki", 1 << 10}, {"Ti", 1 << 40},
		{"TB", 1e12}, {"GB", 1e9}, {"MB", 1e6}, {"KB", 1e3}, {"B", 1},
	}
}

// Set parses a size. Its unit may be in either case.
func (s *Size) Set(text string) error {
	number, factor := strings.ToLower(strings.TrimSpace(text)), int64(1)
	for _, u := range units() {
		if rest, ok := strings.CutSuffix(number, strings.ToLower(u.suffix)); ok {
			number, factor = strings.TrimSpace(rest), u.bytes
			break
		}
	}
	n, err := strconv.ParseFloat(number, 64)
	if err != nil || !(n >= 0 && n*float64(factor) <= 1<<62) { // also rejects NaN
		return fmt.Errorf("invalid size %q (example: 64MiB)", text)
	}
	*s = Size(n * float64(factor))
	return nil
}

// String formats the size with the largest binary unit that divides it.
func (s *Size) String() string {
	for _, u := range units()[:3] {
		if int64(*s) >= u.bytes && int64(*s)%u.bytes == 0 {
			return strconv.FormatInt(int64(*s)/u.bytes, 10) + u.suffix
		}
	}
	return strconv.FormatInt(int64(*s), 10)
}

// Type returns the type name shown in help.
func (s *Size) Type() string { return "size" }
