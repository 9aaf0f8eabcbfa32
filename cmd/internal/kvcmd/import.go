package kvcmd

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// An import suggests --bulk after longImport records, which take several seconds. The check whether
// that flag is usable pauses the input for at most suggestTimeout.
const longImport, suggestTimeout = 100_000, 2 * time.Second

// importer is one run of kv import.
type importer struct {
	app     *cli.App
	options kvfile.Options
	rows    *kvfile.Reader
	window  int // 0 adapts it
	bulk    bool
	dry     bool
	abandon bool
	began   time.Time
	status  *cli.Progress
	limiter *importLimiter
	waiters int64 // records that next has skipped

	suggestAt int64 // the record at which to suggest --bulk; 0 for never
	checkBulk func(ctx context.Context, c *client.Client, timeout time.Duration) error

	mu struct {
		sync.Mutex
		records, bytes int64 // totals for acknowledged writes
		failedLine     int64 // first line whose write failed, or 0
		failedEnd      int64 // last line of that record
		failed         error
	}
}

// importLine is a parsed line.
type importLine struct {
	number     int64
	end        int64 // last line of a multi-line record
	key, value []byte
	expires    time.Time
	round      int // of the window, when the line was admitted
}

func (l *importLine) bytes() int { return len(l.key) + len(l.value) }

const importHelp = `Import keys and values from a file or stdin. The input can be JSON Lines, or text delimited by
tabs, commas, semicolons or pipes, with any line endings. Text is UTF-8, or UTF-16 with a
byte-order mark, unless --encoding is set. The format is detected from the first 256 KiB. If that
part is ambiguous or malformed, nothing is written and the error names the flag to add. --dry-run
prints the records instead of writing them, showing tabs in the data as ␉ and newlines as ␊.

  tsv    key, tab, value; tabs, newlines and backslashes are escaped as \t, \n and \\
  csv    key, separator, value, as spreadsheets write them: a quoted field may contain
         separators, line breaks and doubled quotes, and backslashes are literal
  jsonl  {"key":"…","value":"…"}, or key_b64 and value_b64 for binary data; a key with
         "expires":"2030-01-31T12:00:00Z" expires at that time, which may also be written as in
         SQL or a spreadsheet; one without a zone needs --time-zone

An export names its own format, and must match its checksum, even if it was saved again with CRLF
or a byte-order mark. It is verified before the first write; a long pipe is copied to $TMPDIR for
that. An empty input is refused like a truncated export.

Other tsv files with sorted keys may be exports without a header. They must end with a newline, and
need a flag if they have backslashes, quotes or other bytes that ordinary text uses differently.
Scripts should specify the format: --format tsv keeps every byte, including a carriage return.

An import never creates, overwrites or frees a lock. It skips the keys of a lock's holders and
waiters, and fails at any other key that a lock owns.

Each write is applied once, even if it is retried. If a later line is malformed, the import stops
after writing all earlier lines. If a write fails, the error gives the --skip-lines value with
which to resume. Individual writes have no deadline: the import fails when no write has been
acknowledged for --timeout.

--bulk is much faster for large inputs, and is for cluster administrators. It first reads, checks
and sorts the whole input, so nothing is written if any line is bad. That needs about as much space
as the input in the temporary directory ($TMPDIR). It then splits ranges and writes the keys in
sorted pages. The last line for a key wins, and keys that already have their value keep their
version. If it is interrupted, flotilla health fails until you import the same keys again, or run
this command with --abandon.`

func newImporter(a *cli.App) *importer {
	return &importer{app: a, suggestAt: longImport, checkBulk: checkBulk}
}

func importCommand(a *cli.App) *cobra.Command {
	im := newImporter(a)
	cmd := &cobra.Command{
		Use:   "import [FILE|-]",
		Short: "Import keys and values from a TSV, CSV or JSON Lines file",
		Long:  importHelp,
		Example: `  flotilla kv import users.tsv
  flotilla kv import prices.csv --header --dry-run
  flotilla kv import --bulk large.jsonl
  flotilla kv export | flotilla --endpoints other:7001 kv import`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if im.abandon {
				return abandonImports(cmd.Context(), a)
			}
			for name, flag := range map[string]**bool{
				"exact": &im.options.Exact, "header": &im.options.Header, "trim": &im.options.Trim,
			} {
				if f := cmd.Flags().Lookup(name); f.Changed {
					*flag = new(f.Value.String() == "true")
				}
			}
			if cmd.Flags().Changed("window") {
				if im.window < 1 || im.window > maxWindow {
					return cli.Usagef("--window must be between 1 and %d", maxWindow)
				}
				if im.bulk {
					return cli.Usagef("--window limits individual writes, and --bulk makes none: omit --window")
				}
				im.suggestAt = 0
			}
			if cmd.Flags().Changed("header-rows") && im.options.HeaderRows < 1 {
				return cli.Usagef("--header-rows must be at least 1: use --header=false for a file without a header")
			}
			if err := im.options.Validate(); err != nil {
				return err
			}
			in := a.Stdin
			if len(args) == 1 && args[0] != "-" {
				f, err := os.Open(args[0])
				if err != nil {
					return err
				}
				defer f.Close() //nolint:errcheck // read-only
				in = f
			}
			ctx, cancel := context.WithCancel(cmd.Context())
			defer cancel()
			if err := im.open(ctx, in); err != nil {
				return err
			}
			defer im.rows.Close() //nolint:errcheck // only temporary files are released
			if im.dry {
				return im.dryRun()
			}
			c, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			im.began, im.status = time.Now(), cli.NewProgress(a.Stderr)
			if im.bulk {
				return errors.Join(im.runBulk(ctx, c), c.Close())
			}
			return errors.Join(im.run(ctx, c), c.Close())
		},
	}
	im.addFlags(cmd)
	return cmd
}

func (im *importer) addFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&im.options.Format, "format", "", "input format: tsv, csv or jsonl (default: detected)")
	cli.SetChoices(flags, "format", "tsv", "csv", "jsonl")
	flags.StringVar(&im.options.Separator, "separator", "", "csv field separator, such as ; or tab")
	flags.StringVar(&im.options.Encoding, "encoding", "", "character encoding, such as windows-1252, if the file is not UTF-8 and has no byte-order mark")
	flags.IntSliceVar(&im.options.Columns, "columns", nil, "key and value columns in a file with more than two, such as 1,3")
	flags.Bool("header", false, "treat the first row as a header; columns named key and value are used if present")
	flags.IntVar(&im.options.HeaderRows, "header-rows", 0, "like --header, for a header with this many rows")
	flags.StringVar(&im.options.TimeZone, "time-zone", "", "zone of expiries that have none: UTC, local, +02:00 or Europe/Berlin")
	flags.Bool("trim", false, "remove spaces around csv fields")
	flags.Bool("exact", false, "read the file byte for byte as kv export output; --exact=false reads it as ordinary text")
	flags.BoolVar(&im.dry, "dry-run", false, "print the records in the format of kv scan, and write nothing")
	flags.BoolVar(&im.options.NoVerify, "no-verify", false, "accept a file that is empty, seems truncated or does not match its checksum")
	flags.IntVar(&im.window, "window", 0, "maximum number of writes in flight, fewer for large values (default: 256 to 8192, as the latency requires)")
	flags.Int64Var(&im.options.Skip, "skip-lines", 0, "number of lines to skip at the start")
	flags.BoolVar(&im.bulk, "bulk", false, "check and sort the whole input, then write it in large pages (for administrators)")
	flags.BoolVar(&im.abandon, "abandon", false, "give up all interrupted bulk imports, and keep their data as it is")
	cmd.MarkFlagsMutuallyExclusive("abandon", "dry-run")
}

// next returns the next record to write. It skips the keys of locks' waiters, which scans and older
// exports may have: without its session, such a key would hold the lock forever.
func (im *importer) next() (kvfile.Row, error) {
	for {
		r, err := im.rows.Next()
		if err != nil || !kv.IsWaiterKey(r.Key) {
			return r, err
		}
		im.waiters++
	}
}

// run passes the records to the writers and reports the result.
func (im *importer) run(ctx context.Context, c *client.Client) error {
	im.limiter = newImportLimiter(ctx, im.app.Timeout, im.window)
	defer im.limiter.end()
	writers := newImportWriters(func(l importLine) { im.write(c, l) })
	line, err := im.feed(ctx, c, writers)
	writers.wait()
	return im.summarize(line, err)
}

// feed passes records to the writers until the input ends, a line is malformed, or a write fails.
// It returns the number of the last line read.
func (im *importer) feed(
	ctx context.Context, c *client.Client, writers *importWriters,
) (number int64, err error) {
	for records := int64(1); ; records++ {
		r, err := im.next()
		if errors.Is(err, io.EOF) {
			return im.rows.Line, nil
		}
		_, malformed := errors.AsType[*kvfile.MalformedError](err)
		if _, truncated := errors.AsType[*kvfile.VerifyError](err); malformed || truncated {
			return im.rows.Line, err
		}
		if err != nil {
			im.fail(im.rows.Line+1, im.rows.Line+1, fmt.Errorf("cannot read the input: %w", err))
			return im.rows.Line, nil
		}
		l := importLine{
			number: r.Line, end: im.rows.Line,
			key: bytes.Clone(r.Key), value: bytes.Clone(r.Value), expires: r.Expires,
		}
		if l.round, err = im.limiter.acquire(l.bytes()); err != nil {
			im.fail(r.Line, l.end, err)
			return r.Line, nil
		}
		writers.add(l)
		if im.failedAt() != 0 {
			return r.Line, nil // summarize reports the failed write
		}
		if records == im.suggestAt && im.checkBulk(ctx, c, suggestTimeout) == nil {
			im.status.Clear()
			im.app.Logf("note   kv import --bulk is several times faster for an input of this size")
		}
		if im.status.Due() {
			im.status.Show(im.progressText())
		}
	}
}

// write writes a line. After a failure it skips later lines but still writes earlier ones, so that
// the import can resume at the failed line.
func (im *importer) write(c *client.Client, l importLine) {
	if f := im.failedAt(); f != 0 && f < l.number {
		im.limiter.abandon(l.bytes())
		return
	}
	began := time.Now()
	if _, err := c.PutWith(im.limiter, l.key, l.value, client.CopyExpiry(l.expires)); err != nil {
		im.fail(l.number, l.end, err) // before a later line can take this one's place
		im.limiter.abandon(l.bytes())
		return
	}
	im.limiter.acknowledged(l.bytes(), l.round, time.Since(began))
	im.mu.Lock()
	im.mu.records++
	im.mu.bytes += int64(l.bytes())
	im.mu.Unlock()
}

// fail records the failure of a line, unless an earlier line has failed.
func (im *importer) fail(line, end int64, err error) {
	im.mu.Lock()
	defer im.mu.Unlock()
	if im.mu.failedLine == 0 || line < im.mu.failedLine {
		im.mu.failedLine, im.mu.failedEnd, im.mu.failed = line, end, err
	}
}

// failedAt returns the first line that failed, or 0.
func (im *importer) failedAt() int64 {
	im.mu.Lock()
	defer im.mu.Unlock()
	return im.mu.failedLine
}

func (im *importer) progressText() string {
	im.mu.Lock()
	defer im.mu.Unlock()
	return im.rateText(im.mu.records, im.mu.bytes)
}

func (im *importer) rateText(records, size int64) string {
	seconds := max(time.Since(im.began).Seconds(), 1e-3)
	return fmt.Sprintf("%d records, %.1f MB in %.1f s: %.0f records/s, %.1f MB/s",
		records, float64(size)/1e6, seconds, float64(records)/seconds, float64(size)/1e6/seconds)
}

// resumeAdvice explains how to resume. A record that is oversized or belongs to a lock must be
// skipped, since it would fail again.
func (im *importer) resumeAdvice(failed error, line, end int64) string {
	if !errors.Is(failed, client.ErrTooLarge) && !errors.Is(failed, client.ErrInvalid) {
		return "continue with " + im.rows.ResumeFlags(line-1)
	}
	if !im.rows.CanResume() {
		return "remove that row from the file and start again"
	}
	return "skip that record with " + im.rows.ResumeFlags(end)
}

// summarize reports the result of the import. REQUIRES: all writers have exited.
func (im *importer) summarize(line int64, malformed error) error {
	im.status.Clear()
	im.mu.Lock()
	records, failedLine, failed := im.mu.records, im.mu.failedLine, im.mu.failed
	failedEnd := im.mu.failedEnd
	im.mu.Unlock()
	_, truncated := errors.AsType[*kvfile.VerifyError](malformed)
	switch {
	case failedLine != 0:
		return fmt.Errorf("import stopped at line %d: %w; %s written, including all before that line and possibly some after it; %s", failedLine, failed, humanize.Plural(records, "record"),
			im.resumeAdvice(failed, failedLine, failedEnd))
	case truncated:
		return fmt.Errorf("%w; %s already written", malformed, humanize.Plural(records, "record"))
	case malformed != nil:
		if m, ok := errors.AsType[*kvfile.MalformedError](malformed); ok {
			line = m.Line
		}
		next := "correct the line, then continue with " + im.rows.ResumeFlags(line-1)
		if im.rows.MayHaveMisread(malformed) {
			next = "start again with the correct format, which overwrites the records already written"
		}
		return fmt.Errorf("%w; imported %s before that line; %s", malformed,
			humanize.Plural(records, "record"), next)
	}
	im.printNotes()
	im.app.Logf("imported %s", im.progressText())
	if im.app.IsJSON() {
		return im.app.PrintJSON(struct {
			Records int64 `json:"records"`
			Bytes   int64 `json:"bytes"`
			Lines   int64 `json:"lines"`
		}{records, im.mu.bytes, line})
	}
	return nil
}

// open detects the format of the input. If it returns an error, nothing is imported.
func (im *importer) open(ctx context.Context, in io.Reader) error {
	var err error
	im.rows, err = kvfile.Open(ctx, in, &im.options)
	if _, usage := errors.AsType[cli.UsageError](err); usage || err == nil {
		return err
	}
	return fmt.Errorf("%w; nothing was imported", interrupted(ctx, err))
}

// printNotes prints the warnings about an input that has been read completely.
func (im *importer) printNotes() {
	if text, flag := im.rows.PossibleHeader(); text != "" && !im.app.IsJSON() {
		im.app.Logf("note   the first record is %s; if it is a header, add %s", text, flag)
	}
	if im.waiters > 0 {
		im.app.Logf("note   skipped %s of holders or waiters of locks", humanize.Plural(im.waiters, "key"))
	}
	for _, text := range im.rows.Notes() {
		im.app.Logf("note   %s", text)
	}
}

// dryRun writes the records to stdout instead of the cluster.
func (im *importer) dryRun() error {
	write := escapeForTerminal(im.app, kvfile.WriteVisible)
	if im.app.IsJSON() {
		write = kvfile.WriteJSON
	}
	w := bufio.NewWriterSize(im.app.Stdout, cli.OutputBuffer)
	records, size := int64(0), int64(0)
	for {
		r, err := im.next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err == nil {
			err = write(w, client.KeyValue{Key: r.Key, Value: r.Value, Expires: r.Expires})
		}
		if err != nil {
			return errors.Join(err, w.Flush())
		}
		records, size = records+1, size+int64(len(r.Key)+len(r.Value))
	}
	if err := w.Flush(); err != nil {
		return err
	}
	im.printNotes()
	im.app.Logf("%s, %s, read as %s; nothing was written", humanize.Plural(records, "record"),
		humanize.Bytes(size), im.rows.String())
	return nil
}
