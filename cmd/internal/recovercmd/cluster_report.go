package recovercmd

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/writeback"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/ids"
	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The states of a plan.
const (
	stateNotNeeded   = "not_needed"
	statePlanned     = "planned"
	stateInterrupted = "interrupted"
	stateFinished    = "finished"
	stateAbandoned   = "abandoned"
)

// report is a plan as it is printed and saved.
type report struct {
	ID    string   `json:"id,omitempty"`
	State string   `json:"state"`
	Gone  []uint64 `json:"gone"`
	// Surveyed lists the other nodes that were found.
	Surveyed []uint64 `json:"surveyed"`
	// Unregistered lists the gone nodes that could not be decommissioned for lack of a record.
	Unregistered []uint64 `json:"unregistered,omitempty"`
	// Serving counts the ranges that had a quorum when the command began.
	Serving     int               `json:"serving_ranges"`
	Backup      *backupReport     `json:"backup,omitempty"`
	Spans       []spanReport      `json:"spans"`
	Warnings    []string          `json:"warnings,omitempty"`
	File        string            `json:"file,omitempty"`
	WrittenBack *writeback.Result `json:"written_back,omitempty"`

	restoreFlags []string
	unfinished   string // the ID of the interrupted plan
}

type backupReport struct {
	Timeline   string `json:"timeline"`
	Checkpoint bound  `json:"checkpoint"`
}

// bound is the JSON form of a timestamp.
type bound struct {
	Version    uint64 `json:"version,string"`
	UnixMillis int64  `json:"unix_ms"`
}

func boundOf(ts uint64) bound {
	return bound{ts, hlc.Timestamp(ts).Wall()}
}

type spanReport struct {
	cli.Bounds
	Range      uint64 `json:"range,omitempty"` // with Node, the surviving replica
	Node       uint64 `json:"node,omitempty"`
	UsesBackup bool   `json:"uses_backup"`
	// LostAfter is the version above which writes may be lost. It is 0 if all may be.
	LostAfter bound `json:"may_lose_after"`
	name      string
}

func newReport(p *planner.ClusterPlan, s *planner.Survey) *report {
	plan := p.Plan
	r := &report{
		ID: plan.GetId(), State: statePlanned, Gone: plan.GetGoneNodes(), Serving: p.Serving,
		Spans: []spanReport{}, Surveyed: s.IDs(),
	}
	if s.Abandoned() != "" {
		r.Warnings = append(r.Warnings, abandonedWarning(s))
	}
	switch {
	case len(plan.GetSpans()) == 0:
		r.ID, r.State = "", stateNotNeeded
		return r
	case plan.GetFinished():
		r.State = stateFinished
	case s.Unfinished() != nil:
		r.State, r.unfinished = stateInterrupted, humanize.Printable(s.Unfinished().GetId())
	}
	if b := plan.GetBackup(); b != nil {
		timeline := format.Timeline(b.GetTimeline())
		r.Backup = &backupReport{timeline.String(), boundOf(b.GetCheckpoint())}
	}
	for _, span := range plan.GetSpans() {
		r.Spans = append(r.Spans, newSpanReport(plan, span))
	}
	r.warn(s.Unfinished())
	r.warnOfFaults(s)
	if m := s.Mode(); m.GetMode() != metapb.Mode_MODE_READ_WRITE {
		r.Warnings = append(r.Warnings, "The cluster stays "+humanize.Printable(m.Summary())+".")
	}
	return r
}

// abandonedWarning describes an interrupted recovery that is not continued.
func abandonedWarning(s *planner.Survey) string {
	p := s.Recorded()
	text := fmt.Sprintf("Plan %s was interrupted, and is not continued because %s. Its losses are listed only in recovery-%[1]s.json.", humanize.Printable(p.GetId()), s.Abandoned())
	if b := p.GetBackup(); b != nil {
		text += fmt.Sprintf(" Its backup may not have been written back, and keyspaces may still refuse clients: get that data with flotilla restore --at %d.", b.GetCheckpoint())
	}
	return text
}

// warnOfFaults lists the sources that have disk errors.
func (r *report) warnOfFaults(s *planner.Survey) {
	for _, n := range s.Nodes {
		isSource := func(span spanReport) bool { return span.Node == n.GetNodeId() }
		if len(n.GetFaults()) > 0 && slices.ContainsFunc(r.Spans, isSource) {
			text := fmt.Sprintf("n%d HAS A DISK ERROR (%s). Keys in the spans that continue from it may be unreadable, whatever their time, and no intact replica survives. With a backup, restore into a new cluster instead.",
				n.GetNodeId(), humanize.Printable(n.GetFaults()[0]))
			r.Warnings = append(r.Warnings, text)
		}
	}
}

func newSpanReport(plan *adminpb.RecoveryPlan, span *adminpb.LostSpan) spanReport {
	d := &metapb.RangeDescriptor{Start: span.GetStart(), End: span.GetEnd()}
	name := humanize.Key(d.GetStart())
	switch d.GetStart()[0] {
	case kv.SystemPrefix:
		d.RangeId, name = ids.SystemRange, "(system)"
	case kv.UserPrefix:
		name += " to " + humanize.Key(d.GetEnd())
	}
	return spanReport{
		Bounds: cli.BoundsOf(d), Range: span.GetRangeId(), Node: span.GetNodeId(),
		LostAfter:  boundOf(planner.KeptThrough(plan, span)),
		UsesBackup: planner.NeedsBackup(plan, span), name: humanize.Printable(name),
	}
}

// warn lists the losses that the spans do not show.
func (r *report) warn(unfinished *adminpb.RecoveryPlan) {
	var system, lostKeyspace bool
	for _, s := range r.Spans {
		system = system || s.System
		lostKeyspace = lostKeyspace || s.Keyspace != "" && s.Node == 0
	}
	add := func(when bool, text string) {
		if when {
			r.Warnings = append(r.Warnings, text)
		}
	}
	add(true, "A transaction that wrote to one of these spans after its time may survive in part, and may also lose its writes to other spans.")
	add(system, "The system range holds users, placement rules and sessions: check the changes made to them after its time.")
	add(true, "Keys of sessions, such as locks, may be missing or may never expire if they changed shortly before the failure. The backup does not bring them back.")
	add(lostKeyspace && r.Backup == nil, "Other etcd keyspaces may be lost whose names no survivor knows. They start again empty, above their old revisions, and their watches end with a compaction error.")
	add(r.Backup == nil && unfinished.GetBackup() != nil, "The interrupted recovery used a backup. Without it, a keyspace that waits to be reloaded refuses clients until you restore or import it.")
}

func (r *report) print(a *cli.App) error {
	if a.IsJSON() {
		return a.PrintJSON(r)
	}
	line := func(format string, args ...any) { fmt.Fprintf(a.Stdout, format+"\n", args...) }
	switch r.State {
	case stateNotNeeded:
		line("Every range can serve without %s, so there is nothing to recover.", humanize.Nodes(r.Gone, " and "))
		line("To remove nodes that are still members: flotilla nodes decommission %s", humanize.Nodes(r.Gone, " "))
		for _, w := range r.Warnings {
			line("%s", w)
		}
		return nil
	case stateFinished:
		r.printOutcome(line)
		return nil
	}
	err := a.PrintTable("SPAN\tCONTINUES FROM\tMAY LOSE", func(add func(string, ...any)) {
		for _, s := range r.Spans {
			add("%s\t%s\t%s", s.name, s.source(), s.loss())
		}
	})
	line("")
	line("Surveyed nodes: %s. Check that no other node is running: add a missing one to --endpoints, or both sides may accept writes.", humanize.Nodes(r.Surveyed, ", "))
	r.printSummary(line)
	for _, w := range r.Warnings {
		line("%s", w)
	}
	if r.State == stateInterrupted {
		line("\nAn earlier recovery was interrupted. To finish, add --apply %s", r.ID)
		line("If the data was already restored in another way: flotilla recover --abandon %s", r.unfinished)
	} else {
		line("\nNothing has changed yet. To proceed, add --apply %s", r.ID)
	}
	return err
}

func (s *spanReport) source() string {
	switch {
	case s.Node != 0 && s.UsesBackup:
		return fmt.Sprintf("r%d on n%d, and the backup", s.Range, s.Node)
	case s.Node != 0:
		return fmt.Sprintf("r%d on n%d", s.Range, s.Node)
	case s.UsesBackup:
		return "the backup"
	}
	return "nothing"
}

func (s *spanReport) loss() string {
	if s.LostAfter.Version == 0 {
		return "ALL DATA"
	}
	return "writes since " + formatMillis(s.LostAfter.UnixMillis)
}

func (r *report) printSummary(line func(string, ...any)) {
	var empty int
	var earliest uint64
	for _, s := range r.Spans {
		if s.Node == 0 {
			empty++
		}
		if v := s.LostAfter.Version; v != 0 && (earliest == 0 || v < earliest) {
			earliest = v
		}
	}
	line("Spans without a quorum: %d, of which %d have no surviving replica. Ranges that serve: %d.", len(r.Spans), empty, r.Serving)
	if earliest != 0 {
		line("Acknowledged writes to these spans since %s may be lost.", formatMillis(hlc.Timestamp(earliest).Wall()))
	}
	if r.Backup != nil {
		line("The backup ends at %s. The cluster is offline while it is written back.", formatMillis(r.Backup.Checkpoint.UnixMillis))
		return
	}
	line("No backup is used (see --backup). Each time is that of the replica's last known write, so it is early for an idle span.")
	if empty > 0 {
		line("ALL DATA IS LOST in the %s without a surviving replica.", humanize.Plural(empty, "span"))
	}
}

func (r *report) printOutcome(line func(string, ...any)) {
	removed := slices.DeleteFunc(slices.Clone(r.Gone), func(id uint64) bool {
		return slices.Contains(r.Unregistered, id)
	})
	line("OK  plan %s is applied: %s recovered, %s decommissioned", r.ID, humanize.Plural(len(r.Spans), "span"),
		cmp.Or(humanize.Nodes(removed, " and "), "no node"))
	for _, id := range r.Unregistered {
		line("n%d was not decommissioned, because the cluster has no record of it. Never start it.", id)
	}
	if w := r.WrittenBack; w != nil {
		line("From the backup: %s written, %d deleted, %s reloaded.",
			humanize.Plural(w.Written, "key"), w.Deleted, humanize.Plural(len(w.Keyspaces), "keyspace"))
		if w.SessionKeys > 0 {
			line("Not written back, or deleted because their session was lost: %s.", humanize.Plural(w.SessionKeys, "session key"))
		}
		for _, name := range w.Incomplete {
			line("Keyspace %s was being imported or restored when the backup ended: repeat that command.", name)
		}
	}
	line("Recovered ranges may have only one replica: add nodes now, with an empty directory and --join.")
	if r.Backup != nil {
		// The command overwrites everything, so it must not depend on the default cluster.
		line("To make every transaction whole, at the cost of all later writes: flotilla restore --replace --at %d %s", r.Backup.Checkpoint.Version, cli.ShellLine(r.restoreFlags...))
	}
}
