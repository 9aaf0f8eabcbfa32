// Package finding defines the kinds of trouble that nodes and tools report, with the severity and
// the remedy of each. Nodes attach a kind to each problem in a status reply (status.go), and
// package ops/health turns the reply into the list that health, status, top and the console show.
package finding

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// Kind identifies a kind of finding in status replies and in JSON.
type Kind string

// The kinds. Their order of importance is that of the table below.
const (
	SplitBrain      Kind = "split_brain"
	QuorumLost      Kind = "quorum_lost"
	Diverged        Kind = "diverged"
	Recovering      Kind = "unfinished_recovery"
	NoDriver        Kind = "no_driver"
	Refused         Kind = "node_refused"
	Down            Kind = "node_down"
	Link            Kind = "link" // the network between nodes is cut, in one direction or both
	DiskFull        Kind = "disk_full"
	DiskStalled     Kind = "disk_stalled"
	Alarm           Kind = "alarm"        // any other problem that a node has found in itself
	Unresponsive    Kind = "unresponsive" // a node responds late, for its distance or lack of CPU time
	Leaderless      Kind = "leaderless"
	Gap             Kind = "keys_without_range"
	Halted          Kind = "replica_halted"
	Unregistered    Kind = "node_unregistered"
	TooFewNodes     Kind = "too_few_nodes"
	Paused          Kind = "placement_paused"
	UnderReplicated Kind = "under_replicated"
	DiskLow         Kind = "disk_low"
	Restore         Kind = "restore"
	ModeUnfinished  Kind = "mode_unfinished"
	Standby         Kind = "standby"
	Backup          Kind = "backup"
	StuckChange     Kind = "stuck_change"
	Transition      Kind = "transition" // a node or the placement driver is starting or stopping
	Other           Kind = "other"
	Throttled       Kind = "cpu_throttled"
	Starved         Kind = "cpu_starved"
	SlowDisk        Kind = "slow_disk"
	SlowLink        Kind = "slow_link"
	Errors          Kind = "errors"
	StuckLock       Kind = "stuck_lock"
	ContendedKey    Kind = "contended_key"
	Saturated       Kind = "cpu"           // a node uses all its cores itself
	ReplicaLimit    Kind = "replica_limit" // the ranges in use exceed --max-loaded-replicas
	BackupFailing   Kind = "backup_failing"
	Quota           Kind = "quota"
	NoBackup        Kind = "no_backup"
	Unencrypted     Kind = "unencrypted" // other nodes are encrypted
	OpenAccess      Kind = "open_access" // a cluster with certificates has no access list
	Drill           Kind = "drill"
	Mode            Kind = "mode"
	NodeWarning     Kind = "node_warning"
	BusyClient      Kind = "busy_client"
	HotKey          Kind = "hot_key"
	SlowRequests    Kind = "slow_requests"
)

// The names of the alarms for SlowLink. The alarms for Throttled, Starved, SlowDisk, Recovering and
// ReplicaLimit have the name of their kind.
const (
	LongLinkAlarm = "long_round_trip" // too long for leases
	TooFarAlarm   = "unsupported_round_trip"
)

// ComingBack follows a node's name in a Transition.
const ComingBack = "is coming back: it has just started or resumed after a pause"

// SettleAfter is how long after a node's start or pause both ends of its links have reconnected and
// observed that. Until then a peer may report the old silence, like a one-way partition.
const SettleAfter = 5 * time.Second

// Severity tells how a finding affects the cluster.
type Severity string

// The severities.
const (
	Problem Severity = "problem" // the health check fails
	Warning Severity = "warning" // the cluster is healthy, but needs attention
	Note    Severity = "note"    // a pattern in the traffic that may be intended
)

type definition struct {
	kind     Kind
	severity Severity
	// remedy is empty if it depends on details. The text of such a problem then ends with it, or
	// the code that makes the finding supplies it.
	remedy string
}

const slowLinkRemedy = "check the network between these nodes for congestion"

// definitions lists the kinds, worst first. Among kinds of equal weight, causes precede symptoms.
var definitions = []definition{
	{SplitBrain, Problem, "stop one of the two clusters before anything else"},
	{QuorumLost, Problem, ""},
	{Diverged, Problem, `compare the replicas with "flotilla ranges diverged", and choose one with "flotilla ranges recover"`},
	{Recovering, Problem, ""},
	{NoDriver, Problem, "if this lasts, check the nodes' logs and the network between them"},
	{Refused, Problem, ""},
	{Down, Problem, ""},
	{Link, Problem, "check firewalls and routes: nodes need TCP and UDP on their port, in both directions"},
	{DiskFull, Problem, ""},
	{DiskStalled, Problem, "check the disk"},
	{Alarm, Problem, ""},
	{Unresponsive, Problem, ""},
	{Leaderless, Problem, `an election takes about a second; if this lasts, "flotilla ranges ls" shows the ranges and their replicas`},
	{Gap, Problem, `if this lasts, "flotilla ranges ls" shows which keys are missing`},
	{Halted, Problem, ""},
	{Unregistered, Problem, "if this lasts, stop that node and keep its directory"},
	{TooFewNodes, Problem, ""},
	{Paused, Problem, "run flotilla placement resume"},
	{UnderReplicated, Problem, `placement adds the missing replicas; if this lasts, "flotilla placement explain" gives the reason for a range`},
	{DiskLow, Problem, "enlarge the disk, add nodes, or delete data"},
	{Restore, Problem, ""},
	{ModeUnfinished, Problem, "flotilla mode shows the change, and who began it"},
	{Standby, Problem, "check that flotilla standby run and the primary's backup agent are running, and read their logs"},
	{Backup, Problem, ""},
	{StuckChange, Problem, `"flotilla placement explain" shows what the range is waiting for`},
	{Transition, Problem, "wait a few seconds"},
	{Other, Problem, ""},
	{Throttled, Warning, "raise or remove the CPU limit of the node's container or service"},
	{Starved, Warning, "stop or move the other workloads on that machine, or give it more cores"},
	{SlowDisk, Warning, "check the disk and any other processes that write to it"},
	{SlowLink, Warning, slowLinkRemedy},
	{Errors, Warning, `"flotilla clients" shows whose requests fail; a quota, a full disk or a missing permission fails a call at once, while an unavailable node may only delay it`},
	{StuckLock, Warning, ""},
	{ContendedKey, Warning, "commits on one key take turns: change a counter with Add and do not read it in the transaction, read a key that need not be current with NoConflict, or divide the key into several"},
	{Saturated, Warning, `add cores or nodes; "flotilla hot --ranges" shows which ranges cause the load`},
	{ReplicaLimit, Warning, ""},
	{BackupFailing, Warning, "fix the error, and the backup's agent will continue"},
	{Quota, Warning, `delete data, or raise the quota with "flotilla quota set"; "flotilla usage" shows what holds old versions`},
	{NoBackup, Warning, "run flotilla backup init and flotilla backup run for this cluster"},
	{Unencrypted, Warning, "replace each of these nodes with one that has --store-key, and erase its disk"},
	{OpenAccess, Warning, `name all users in one "flotilla access grant USER admin --all --also USER...", and then narrow their permissions; "flotilla upgrade finalize" refuses until then, and lists the users`},
	{Drill, Warning, "end the drill with flotilla standby run --replace, which undoes its writes"},
	{Mode, Warning, "flotilla mode shows who set it, and how to reopen the cluster"},
	{NodeWarning, Warning, ""},
	{BusyClient, Note, "if that is not intended, stop it, or limit each user with the nodes' --user-rate"},
	{HotKey, Note, ""},
	{SlowRequests, Note, `"flotilla slow" lists them`},
}

// rank returns the kind's position in definitions. A kind of a later release ranks as Other.
func (k Kind) rank() int {
	if i := slices.IndexFunc(definitions, func(d definition) bool { return d.kind == k }); i >= 0 {
		return i
	}
	return Other.rank()
}

// Remedy returns the kind's remedy, or "" if that depends on details.
func (k Kind) Remedy() string { return definitions[k.rank()].remedy }

// Finding is a problem or a likely cause of trouble, in plain words.
type Finding struct {
	Kind     Kind     `json:"kind"`
	Severity Severity `json:"severity"`
	Problem  bool     `json:"problem"` // a fault of either severity; otherwise it may be intended
	Text     string   `json:"text"`
	Advice   string   `json:"advice,omitempty"` // the remedy, unless Text ends with it
	Nodes    []uint64 `json:"nodes,omitempty"`
	// Late means that a shortage of CPU time is so severe that the node may seem down or cut off.
	// For SlowLink, it means that Others are so far away that they may.
	Late bool `json:"-"`
	// Others lists the other nodes that a node's alarm is about.
	Others []uint64 `json:"-"`
}

// New returns a finding with the severity and the remedy of its kind. If the text contains that
// remedy, as an alarm's does, the remedy begins there.
func New(k Kind, text string, nodes ...uint64) Finding {
	d := definitions[k.rank()]
	f := Finding{
		Kind: k, Severity: d.severity, Text: text, Advice: d.remedy, Nodes: nodes,
		Problem: d.severity != Note && k != Saturated && k != ContendedKey && k != NodeWarning,
	}
	if cause, rest, ok := strings.Cut(text, ": "+d.remedy); ok && d.remedy != "" {
		f.Text, f.Advice = cause, d.remedy+rest
	}
	return f
}

// OfAlarm returns the kind of a node's alarm.
func OfAlarm(name string, problem bool) Kind {
	switch k := Kind(name); {
	case k == Throttled, k == Starved, k == SlowDisk, k == Recovering, k == DiskFull,
		k == ReplicaLimit:
		return k
	case name == "disk_nearly_full":
		return DiskFull
	case name == LongLinkAlarm, name == TooFarAlarm:
		return SlowLink
	case problem:
		return Alarm
	}
	return NodeWarning
}

// ShortOfCPU reports whether the kind says that a node gets less CPU time than it needs.
func (k Kind) ShortOfCPU() bool { return k == Throttled || k == Starved }

// Sort orders findings, worst first.
func Sort(all []Finding) {
	order := []Severity{Problem, Warning, Note}
	slices.SortStableFunc(all, func(a, b Finding) int {
		return cmp.Or(slices.Index(order, a.Severity)-slices.Index(order, b.Severity),
			a.Kind.rank()-b.Kind.rank())
	})
}

// A disk is slow if its syncs take at least SlowSync, and SlowFactor times as long as those of the
// other nodes.
const (
	SlowSync   = 20 * time.Millisecond
	SlowFactor = 5
)

// IsSlowDisk compares a node's typical sync time with that of most other nodes. delay is the
// time that the node waits for a core after a sync, which it cannot tell from the sync itself.
func IsSlowDisk(own, others, delay time.Duration) bool {
	return own >= max(SlowSync, SlowFactor*others, SlowFactor*delay)
}
