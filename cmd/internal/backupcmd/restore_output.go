package backupcmd

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// maxListedKeyspaces is how many keyspaces the summary of a restore lists. The JSON has them all.
const maxListedKeyspaces = 20

// log prints a line to stderr. Parts of it may come from the backup.
func (r *restorer) log(line string) { r.app.Logf("%s", humanize.Printable(line)) }

// began prints what the user needs to know even if the restore never ends.
func (r *restorer) began(result restore.Result) {
	r.bar.Clear()
	if result.Resumed {
		r.log(fmt.Sprintf("note   resuming the interrupted restore as of %s", restore.FormatTime(result.At)))
	}
	for _, change := range result.Changes {
		r.log("plan   " + change)
	}
	r.warn(&result)
	switch {
	case result.Undo != 0:
		r.log("note   to undo this from the cluster's own backup: " + r.undoCommand(&result))
		if result.UndoTarget != r.source {
			r.log("note   that is not the backup being restored, so it may need another --backup-key or other --s3-* flags")
		}
	case r.o.Replace:
		r.log("warning  no backup is known to cover the cluster's present state, so this restore cannot be undone")
	}
}

// warn prints the warnings that have not been printed yet.
func (r *restorer) warn(s *restore.Result) {
	for _, text := range s.Warnings[r.warned:] {
		r.log("warning  " + text)
	}
	r.warned = len(s.Warnings)
}

// undoCommand returns the command that undoes the restore. It names the cluster and the backup, so
// that the defaults of the shell into which it is pasted cannot select others.
func (r *restorer) undoCommand(s *restore.Result) string {
	args := []string{"flotilla", "restore"}
	switch to := r.o.Destination(); {
	case to.Keyspace != "":
		args = append(args, "--keyspace", to.Keyspace)
	case to.Prefix == "":
	case cli.ShellLine(to.Prefix) == to.Prefix:
		args = append(args, "--prefix", to.Prefix)
	default:
		args = append(args, "--hex", "--prefix", cli.KeyHex([]byte(to.Prefix)))
	}
	if r.o.RollBackAccess {
		args = append(args, "--roll-back-access")
	}
	args = append(args, "--replace", "--at", cli.DecimalString(s.Undo))
	args = append(append(args, r.connection...), r.target.Args(s.UndoTarget)...)
	return cli.ShellLine(args...)
}

// restoreJSON is the JSON form of a restore's result.
type restoreJSON struct {
	Time          string  `json:"time"`
	VersionString string  `json:"version"`
	DryRun        bool    `json:"dry_run"`
	Resumed       bool    `json:"resumed"`
	UndoString    string  `json:"undo_version,omitempty"`
	Seconds       float64 `json:"seconds"`

	Keys      int64 `json:"keys"`
	Bytes     int64 `json:"bytes"`
	Written   int64 `json:"written"`
	Unchanged int64 `json:"unchanged"`
	Deleted   int64 `json:"deleted"`
	LeftOut   int64 `json:"left_out"`

	Keyspaces        []restoredKeyspace `json:"keyspaces"`
	KeyspacesRemoved []string           `json:"keyspaces_removed"`
	Sessions         int64              `json:"sessions"`
	SessionKeys      int64              `json:"session_keys"`
	SessionsEnded    int64              `json:"sessions_ended"`
	Users            int64              `json:"users"`
	Roles            int64              `json:"roles"`
	Tokens           int64              `json:"tokens"`
	UsersRemoved     int64              `json:"users_removed"`
	Rules            int64              `json:"rules"`
	Warnings         []string           `json:"warnings"`

	Changes        []string      `json:"changes"`
	Missing        []missingJSON `json:"missing"`
	Incomplete     bool          `json:"incomplete"`
	BeforeDeletion string        `json:"before_deletion_version,omitempty"`
}

// missingJSON is a restore.Missing. Only native keys have bounds, and an absent bound is open.
type missingJSON struct {
	Kind     string      `json:"kind"`
	StartHex string      `json:"start_hex,omitempty"`
	EndHex   string      `json:"end_hex,omitempty"`
	After    *momentJSON `json:"after,omitempty"`
	Through  *momentJSON `json:"through"`
	Text     string      `json:"text"`
}

func describeMissing(m restore.Missing) missingJSON {
	j := missingJSON{
		Kind: m.Kind, After: describeMoment(m.From), Through: describeMoment(m.To),
		Text: m.String(),
	}
	if m.Kind == "keys" {
		j.StartHex, j.EndHex = cli.KeyHex(m.Span.Start[1:]), cli.KeyHex(m.Span.End[1:])
	}
	return j
}

type restoredKeyspace struct {
	Name      string `json:"name"`
	Keys      int64  `json:"keys"`
	Leases    int64  `json:"leases"`
	Written   int64  `json:"written"`
	Unchanged int64  `json:"unchanged"`
	Deleted   int64  `json:"deleted"`
	Revision  int64  `json:"revision"`
}

func (r *restorer) toJSON(s *restore.Result, took time.Duration) restoreJSON {
	j := restoreJSON{
		Time:          time.UnixMilli(s.At.Wall()).UTC().Format(time.RFC3339Nano),
		VersionString: cli.DecimalString(s.At), UndoString: cli.DecimalString(s.Undo),
		DryRun: r.o.DryRun, Resumed: s.Resumed, Seconds: took.Seconds(),
		Keys: s.Keys, Bytes: s.Bytes, Written: s.Written, Unchanged: s.Unchanged,
		Deleted: s.Deleted, LeftOut: s.LeftOut,
		Sessions: s.Sessions, SessionKeys: s.SessionKeys, SessionsEnded: s.SessionsEnded,
		Users: s.Users, Roles: s.Roles, Tokens: s.Tokens, UsersRemoved: s.UsersRemoved,
		Rules: s.Rules, Keyspaces: []restoredKeyspace{},
		KeyspacesRemoved: append([]string{}, s.KeyspacesRemoved...),
		Warnings:         append([]string{}, s.Warnings...),
		Changes:          append([]string{}, s.Changes...), Missing: []missingJSON{},
		BeforeDeletion: cli.DecimalString(s.BeforeDeletion),
		Incomplete:     !s.Complete(),
	}
	for _, m := range s.Missing {
		j.Missing = append(j.Missing, describeMissing(m))
	}
	for _, k := range s.Keyspaces {
		j.Keyspaces = append(j.Keyspaces, restoredKeyspace(k))
	}
	return j
}

// print prints the result. That of a dry run is the command's output, and goes to stdout.
func (r *restorer) print(s *restore.Result, took time.Duration) error {
	if r.app.IsJSON() && r.out != "-" {
		return r.app.PrintJSON(r.toJSON(s, took))
	}
	what := fmt.Sprintf("%v as of %s", r.o.Scope, restore.FormatTime(s.At))
	if r.o.Undelete {
		what = fmt.Sprintf("the keys with %v that were deleted after %s", r.o.Scope, restore.FormatTime(s.At))
	} else if r.out != "" && r.o.Everything() {
		what = "the native keys as of " + restore.FormatTime(s.At)
	}
	verdict := "OK"
	if !s.Complete() {
		verdict = "INCOMPLETE"
	}
	if len(s.Missing) > 0 {
		what = "what is intact of " + what
	}
	switch {
	case r.o.DryRun:
		lines := slices.Concat([]string{"would restore " + what}, r.summary(s), s.Changes)
		if _, err := fmt.Fprintln(r.app.Stdout, strings.Join(lines, "\n    ")); err != nil {
			return err
		}
	case r.out == "":
		r.log(strings.Join(append([]string{verdict + "  restored " + what}, r.summary(s)...), "\n    "))
	case r.o.Keyspace != "":
		k := s.Keyspaces[0]
		r.log(fmt.Sprintf("%s  wrote %s: %s and %s at revision %d", verdict, what,
			humanize.Plural(k.Keys, "key"), humanize.Plural(k.Leases, "lease"), k.Revision))
	default:
		r.log(fmt.Sprintf("%s  wrote %s: %s", verdict, what, humanize.Plural(s.Written, "key")))
	}
	for _, m := range s.Missing {
		r.log("missing  " + m.String())
	}
	if s.LeftOut > 0 {
		r.log(fmt.Sprintf("note   left out: %s of sessions and locks", humanize.Plural(s.LeftOut, "key")))
	}
	r.warn(s)
	return nil
}

// summary returns a line for each kind of data.
func (r *restorer) summary(s *restore.Result) (lines []string) {
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	changes := "%d to write, %d to delete, %d unchanged"
	removed, ended := "to remove", "to end"
	if !r.o.DryRun {
		changes, removed, ended = "%d written, %d deleted, %d unchanged", "removed", "ended"
	}
	if r.o.Keyspace == "" {
		add("keys: "+changes, s.Written, s.Deleted, s.Unchanged)
	}
	for i, k := range s.Keyspaces {
		if i == maxListedKeyspaces {
			add("and %d more keyspaces", len(s.Keyspaces)-i)
			break
		}
		add("keyspace %s: "+changes+"; %s", k.Name, k.Written, k.Deleted, k.Unchanged,
			humanize.Plural(k.Leases, "lease"))
		if k.Revision != 0 {
			lines[len(lines)-1] += fmt.Sprintf("; now at revision %d", k.Revision)
		}
	}
	if names := s.KeyspacesRemoved; len(names) > maxListedKeyspaces {
		add("keyspaces %s: %d", removed, len(names))
	} else if len(names) > 0 {
		add("keyspaces %s: %s", removed, strings.Join(names, ", "))
	}
	if s.Sessions+s.SessionsEnded > 0 {
		add("sessions: %d with %s; %d %s", s.Sessions, humanize.Plural(s.SessionKeys, "key"),
			s.SessionsEnded, ended)
	}
	if s.Users > 0 {
		add("users: %d with %s and %s; %d %s", s.Users, humanize.Plural(s.Roles, "role"),
			humanize.Plural(s.Tokens, "token"), s.UsersRemoved, removed)
	}
	if s.Rules > 0 {
		add("placement rules: %d", s.Rules)
	}
	return lines
}

const (
	barWidth = 24 // characters between the brackets
	// estimateAfter is how long a step must have run before its rate is worth extrapolating.
	estimateAfter = 3 * time.Second
)

// progressBar displays the progress of a restore.
type progressBar struct {
	*cli.Progress
	step  string
	began time.Time // of the step
}

func (b *progressBar) update(p restore.Progress) {
	changed, terminal := p.Step != b.step, b.Width > 0
	if changed {
		b.step, b.began = p.Step, time.Now()
	}
	if changed && terminal || b.Due() {
		b.Show(progressText(p, time.Since(b.began), terminal))
	}
}

func progressText(p restore.Progress, elapsed time.Duration, bar bool) string {
	switch {
	case p.Total == 0 && p.Done == 0:
		return p.Step
	case p.Total == 0:
		return fmt.Sprintf("%s: %s", p.Step, humanize.Bytes(p.Done))
	}
	done, text := min(float64(p.Done)/float64(p.Total), 1), p.Step
	if bar {
		text += " " + cli.Bar(done, barWidth)
	}
	text += fmt.Sprintf(" %3.0f %% of %s", done*100, humanize.Bytes(p.Total))
	if elapsed >= estimateAfter && done > 0 && done < 1 {
		text += fmt.Sprintf(", %s left", humanize.Seconds(elapsed.Seconds()*(1-done)/done))
	}
	return text
}
