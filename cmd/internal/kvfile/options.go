package kvfile

import (
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// Options holds the kv import flags that describe a file. Nil or empty fields are detected.
type Options struct {
	Format, Separator, Encoding string
	Exact, Header, Trim         *bool
	HeaderRows                  int // implies Header, unless that is false
	TimeZone                    string
	Skip                        int64
	Columns                     []int
	NoVerify                    bool // accept truncated and corrupt exports

	zone     *time.Location // the parsed TimeZone
	inTrial  bool           // suggestFlags is testing these options
	endsInCR bool           // the file's last byte is a carriage return
}

// Validate returns a usage error if the options are invalid or contradict each other. It
// also completes them, so it must be called before Open.
func (r *Options) Validate() (err error) {
	if r.HeaderRows > 0 && r.Header == nil {
		r.Header = new(true)
	}
	if strings.EqualFold(r.TimeZone, "local") {
		r.zone = time.Local
	} else if r.TimeZone != "" {
		if r.zone, err = humanize.ParseZone(r.TimeZone); err != nil {
			return cli.Usagef("--time-zone %q: %v, or local", r.TimeZone, err)
		}
	}
	switch {
	case r.Format != "" && r.Format != "tsv" && r.Format != "csv" && r.Format != "jsonl":
		return cli.Usagef("--format %q: the supported formats are tsv, csv and jsonl", r.Format)
	case r.Skip < 0:
		return cli.Usagef("--skip-lines must not be negative")
	case r.Separator != "" && r.Format != "" && r.Format != "csv":
		return cli.Usagef("--separator is only valid for csv")
	case isTrue(r.Exact) && (r.Format == "csv" || r.Separator+r.Encoding != "" || isTrue(r.Header)):
		return cli.Usagef("--exact is for kv export output, and cannot be combined with --format csv, --separator, --encoding or --header")
	case r.Columns != nil && (len(r.Columns) != 2 || min(r.Columns[0], r.Columns[1]) < 1 ||
		r.Columns[0] == r.Columns[1]):
		return cli.Usagef("--columns takes two different column numbers, starting at 1, such as 1,3")
	case r.Columns != nil && (isTrue(r.Exact) || r.Format == "jsonl"):
		return cli.Usagef("--columns cannot be combined with --exact or --format jsonl")
	case isTrue(r.Header) && r.Format == "jsonl":
		return cli.Usagef("--header cannot be combined with --format jsonl")
	}
	return nil
}

func isTrue(b *bool) bool { return b != nil && *b }

func isFalse(b *bool) bool { return b != nil && !*b }

// allowsExport reports whether the options are compatible with kv export output.
func (r *Options) allowsExport() bool {
	return r.Format != "csv" && r.Encoding+r.Separator == "" && !isFalse(r.Exact) && !isTrue(r.Header) &&
		len(r.Columns) == 0
}
