// Package debugcmd implements flotilla-node debug, which reads the data directory of a stopped
// node. Each command has its own file. All of them go through store.Inspection, so they change
// nothing in the directory, and show whatever is readable if it is damaged.
//
// Keys are always quoted, and values are printed only with --values.
package debugcmd

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/storekey"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// ErrDamaged means that check has found damage, or that damage has left a listing incomplete.
var ErrDamaged = errors.New("the store is damaged")

// session is one invocation of a command.
type session struct {
	cli.App
	data, output string
	out          *bufio.Writer // behind App.Stdout
	store        *store.Inspection
}

// Command returns the debug command and its subcommands.
func Command() *cobra.Command {
	s := &session{}
	cmd := cli.Group(&cobra.Command{
		Use:   "debug",
		Short: "Inspect or export the data directory of a stopped node",
		Long: `Inspect or export the data directory of a stopped node. These commands change nothing in the
directory, and also work if it is read-only or damaged.`,
		Example: "  flotilla-node debug check --data /var/lib/flotilla/data",
	})
	cmd.PersistentFlags().StringVar(&s.data, "data", "", "data directory (default: FLOTILLA_DATA)")
	cmd.PersistentFlags().StringVarP(&s.output, "output", "o", "table", "output format: table or json")
	cli.SetChoices(cmd.PersistentFlags(), "output", "table", "json")
	storekey.Register(cmd.PersistentFlags())
	cmd.AddCommand(rangesCommand(s), logCommand(s), keysCommand(s), checkCommand(s),
		exportCommand(s))
	return cmd
}

func (s *session) json() bool { return s.output == "json" }

// parseFlags validates the flags that all commands share.
func (s *session) parseFlags() error {
	s.data = cmp.Or(s.data, os.Getenv("FLOTILLA_DATA"))
	switch {
	case s.data == "":
		return cli.Usagef("--data is missing: specify the data directory")
	case s.output != "table" && s.output != "json":
		return cli.Usagef("--output %q: the supported formats are table and json", s.output)
	}
	return nil
}

// run opens the store and calls f.
func (s *session) run(cmd *cobra.Command, f func(context.Context) error) (err error) {
	if err := s.parseFlags(); err != nil {
		return err
	}
	log := slog.New(slog.NewTextHandler(cmd.ErrOrStderr(), nil))
	keys, err := storekey.Load(cmd.Context(), cmd.Flags(), s.data, log)
	if err != nil {
		return err
	}
	if s.store, err = store.Inspect(s.data, keys); err != nil {
		return err
	}
	s.out = bufio.NewWriterSize(cmd.OutOrStdout(), cli.OutputBuffer)
	s.Stdout, s.Stderr = s.out, cmd.ErrOrStderr()
	return cmp.Or(f(cmd.Context()), s.out.Flush(), s.store.Close())
}

// printf prints to the buffered output. After an error, all further calls return it too.
func (s *session) printf(format string, args ...any) error {
	_, err := fmt.Fprintf(s.out, format, args...)
	return err
}

// endListing warns of the damage that a listing has come across. It returns ErrDamaged if the
// listing is known to be incomplete, which what describes.
func (s *session) endListing(what string) error {
	if err := s.out.Flush(); err != nil {
		return err
	}
	for _, d := range s.store.Damage() {
		s.Logf("warning: %s is damaged: %s", humanize.Printable(d.File), humanize.Printable(d.Cause))
	}
	if what != "" {
		return fmt.Errorf("%w: %s; flotilla-node debug check shows the details", ErrDamaged, what)
	}
	return nil
}

// replica returns the replica of the range with the given ID, such as "r7".
func (s *session) replica(text string) (*store.InspectedReplica, error) {
	id, err := cli.ParseRangeID(text)
	if err != nil {
		return nil, err
	}
	replicas, complete, err := s.store.Replicas()
	if err != nil {
		return nil, err
	}
	for _, r := range replicas {
		if r.Descriptor.GetRangeId() == id {
			return r, nil
		}
	}
	if !complete {
		return nil, s.endListing(fmt.Sprintf("no replica of r%d is readable", id))
	}
	return nil, fmt.Errorf("this node has no replica of r%d: flotilla-node debug ranges lists its replicas", id)
}

// allKeys returns the span of all internal keys.
func allKeys() store.Span {
	return store.Span{Start: []byte{kv.SystemPrefix}, End: []byte{kv.EndPrefix}}
}

// span is a span of internal keys in the output.
type span struct {
	Start string `json:"start"`
	End   string `json:"end"`
	// The bounds as internal keys, which begin with a byte for their kind.
	StartHex string `json:"internal_start_hex"`
	EndHex   string `json:"internal_end_hex"`
}

func spanOf(sp store.Span) span {
	return span{
		humanize.Key(sp.Start), humanize.Key(sp.End), cli.KeyHex(sp.Start), cli.KeyHex(sp.End),
	}
}

// String returns the span as a half-open interval.
func (sp span) String() string { return "[" + sp.Start + ", " + sp.End + ")" }

// maxNamed limits the items in a message.
const maxNamed = 5

// listSome joins the first items of a list.
func listSome[T any](all []T, text func(T) string) string {
	var texts []string
	for _, item := range all[:min(len(all), maxNamed)] {
		texts = append(texts, text(item))
	}
	if more := len(all) - len(texts); more > 0 {
		texts = append(texts, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(texts, ", ")
}

// record is one version of a key in the output. A user key is shown as in flotilla kv scan, and any
// other key only as Internal.
type record struct {
	Key         *string `json:"key,omitempty"`
	KeyB64      *string `json:"key_b64,omitempty"`
	KeyHex      *string `json:"key_hex,omitempty"`
	Internal    string  `json:"internal,omitempty"`
	InternalHex string  `json:"internal_hex,omitempty"`
	Version     uint64  `json:"version,omitempty,string"`
	Deleted     bool    `json:"deleted,omitempty"`
	ValueBytes  int     `json:"value_bytes"`
	Value       *string `json:"value,omitempty"`
	ValueB64    *string `json:"value_b64,omitempty"`
}

func recordOf(key []byte, v mvcc.Version, withValue bool) record {
	r := record{
		Version: uint64(v.Timestamp),
		Deleted: v.Tombstone, ValueBytes: len(v.Value),
	}
	if user, ok := kv.StripUserKey(key); ok {
		r.Key, r.KeyB64 = cli.TextOrBase64(user)
		r.KeyHex = new(cli.KeyHex(user))
	} else {
		r.Internal, r.InternalHex = humanize.Key(key), cli.KeyHex(key)
	}
	if withValue && !v.Tombstone {
		r.Value, r.ValueB64 = cli.TextOrBase64(v.Value)
	}
	return r
}

// versionText formats one version of a key as tab-separated fields.
func versionText(key []byte, v mvcc.Version, withValue bool) string {
	value := humanize.Plural(len(v.Value), "byte")
	if v.Tombstone {
		value = "deleted"
	} else if withValue {
		value = strconv.Quote(string(v.Value))
	}
	return fmt.Sprintf("%s\t%d\t%s", humanize.Key(key), uint64(v.Timestamp), value)
}

// errLimit ends a listing that has reached --limit.
var errLimit = errors.New("limit reached")

// limit is the value of --limit, and counts the lines against it.
type limit struct{ max, count uint64 }

// next returns an error if no further line may be printed.
func (l *limit) next(ctx context.Context) error {
	if l.count++; l.max > 0 && l.count > l.max {
		return errLimit
	}
	return ctx.Err()
}
