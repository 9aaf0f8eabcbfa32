package health

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The values of Report.Health.
const (
	Healthy     = "healthy"     // every node is live, and every range is available and has all its replicas
	Degraded    = "degraded"    // something needs attention, but no range is known to be unavailable
	Unavailable = "unavailable" // some keys cannot be served, or the cluster's state is unknown
)

// Report is the state of a cluster. Its JSON form is the output of flotilla status and
// flotilla health.
type Report struct {
	Health            string `json:"health"` // healthy, degraded or unavailable
	ClusterID         string `json:"cluster_id"`
	AnsweredBy        uint64 `json:"answered_by"`
	LiveNodes         int    `json:"live_nodes"`
	Nodes             []Node `json:"nodes"`
	Ranges            uint64 `json:"ranges"`
	UnderReplicated   uint64 `json:"under_replicated"`
	Leaderless        uint64 `json:"leaderless"`
	ReplicationFactor uint32 `json:"replication_factor"`
	Tolerates         uint32 `json:"tolerates"`
	Operators         uint64 `json:"operators"`
	PausedBy          string `json:"paused_by,omitempty"` // who paused placement, and why
	// Dormant counts the idle ranges that have no leader, but can elect one. Those that cannot are
	// in Leaderless.
	Dormant uint64 `json:"dormant,omitempty"`
	// Collecting is set while a new placement driver is waiting for reports from some nodes.
	Collecting bool     `json:"collecting,omitempty"`
	Problems   []string `json:"problems"`
	// Warnings are node alarms that need attention but leave the cluster healthy.
	Warnings []string `json:"warnings,omitempty"`
	// Findings holds the problems and warnings with their kinds and remedies, worst first.
	Findings []finding.Finding `json:"findings"`
	// Notes are informational and do not affect the cluster's health.
	Notes   []string  `json:"notes,omitempty"`
	Leases  []Leases  `json:"leases,omitempty"`
	Support []Support `json:"support,omitempty"`
	// Movements lists the data that is being copied. Notes describes it too.
	Movements []Movement `json:"movements,omitempty"`
	// MayLeave lists the unresponsive nodes that could all be decommissioned now.
	MayLeave []uint64 `json:"may_leave,omitempty"`
	// ClusterVersion is the version of the stored formats. A binary that does not support it cannot
	// join.
	ClusterVersion uint64 `json:"cluster_version,omitempty"`
	// OldestRelease is the oldest release that the nodes can go back to, if known.
	OldestRelease string `json:"oldest_release,omitempty"`
	// Backups lists the cluster's backups, and Restores its unfinished restores.
	Backups  []Backup  `json:"backups,omitempty"`
	Restores []Restore `json:"restores,omitempty"`
	// HeldHistory lists what holds back garbage collection.
	HeldHistory []HeldHistory `json:"held_history,omitempty"`
	// Mode is nil while the cluster is read-write.
	Mode *Mode `json:"mode,omitempty"`

	entries      []finding.Entry   // one for each of Problems
	warnings     []finding.Finding // one for each of Warnings
	observed     []finding.Finding // see With
	availability availability
	gone         []uint64 // according to an unfinished recovery
	finish       string   // the command that finishes it
	twoClusters  bool     // an endpoint belongs to a second cluster
	running      []uint64 // nodes that are not live, but answer the caller
}

// Node is the state of one node.
type Node struct {
	ID            uint64   `json:"id"`
	Address       string   `json:"address"`
	HTTPAddress   string   `json:"http_address"`
	Locality      []string `json:"locality,omitempty"`
	Live          bool     `json:"live"`
	SilentSeconds float64  `json:"silent_seconds"`
	// NotHeardYet means that the node's liveness is not known yet. CutOff means that it is running
	// but unreachable from some nodes. ComingBack means that it has just started, and has not
	// contacted all nodes yet.
	NotHeardYet bool `json:"not_heard_yet,omitempty"`
	CutOff      bool `json:"cut_off,omitempty"`
	ComingBack  bool `json:"coming_back,omitempty"`
	// Refused is the reason why other nodes reject this node's store.
	Refused       string  `json:"refused,omitempty"`
	Replicas      uint32  `json:"replicas"`
	Leaders       uint32  `json:"leaders"`
	DiskBytes     uint64  `json:"disk_bytes"`
	DiskFreeBytes uint64  `json:"disk_free_bytes"`
	ReadOnly      bool    `json:"read_only"`
	DiskStalled   bool    `json:"disk_stalled,omitempty"`
	Version       string  `json:"version,omitempty"`
	UptimeSeconds float64 `json:"uptime_seconds,omitempty"`
	// StoreKeyID identifies the key of an encrypted node, as of its last start.
	StoreKeyID string `json:"store_key_id,omitempty"`
	// Membership is active, draining, decommissioning or decommissioned.
	Membership string `json:"standing"`
	// The size of the node's replicas, and the per-second load of the ranges that it leads.
	ReplicaBytes uint64    `json:"replica_bytes"`
	CPUMicros    uint64    `json:"cpu_micros_per_second"`
	BytesWritten uint64    `json:"write_bytes_per_second"`
	BytesRead    uint64    `json:"read_bytes_per_second"`
	Progress     *Progress `json:"progress,omitempty"`
	// Dormancy is nil if the node has not reported. Unconfirmed counts its replicas of dormant
	// ranges that are not known to be up to date.
	Dormancy    *Dormancy `json:"dormancy,omitempty"`
	Unconfirmed uint32    `json:"unconfirmed,omitempty"`

	lateBecauseOf uint64 // the node whose shortage of CPU time makes this one seem down, or 0
}

// Fetch queries the cluster and assesses its health. If support is set, the report includes leases
// and node support. It returns an error only if no endpoint replies with a status.
func Fetch(ctx context.Context, c *client.Client, support bool) (*Report, error) {
	best, err := bestStatus(ctx, c, support)
	if err != nil {
		return nil, err
	}
	return newReport(best.reply, best.availability), nil
}

func newReport(r *adminpb.StatusReply, found availability) *Report {
	s := &Report{
		ClusterID: clusterText(r), AnsweredBy: r.GetAnsweredBy(),
		Ranges: r.GetRanges(), UnderReplicated: r.GetUnderReplicated(),
		Leaderless: r.GetLeaderless(), ReplicationFactor: r.GetReplicationFactor(),
		Tolerates: r.GetTolerates(), Operators: r.GetOperators(), PausedBy: r.GetPausedBy(),
		Problems: r.GetProblems(), entries: finding.Entries(r),
		Nodes: []Node{}, Collecting: r.GetCollecting(), Dormant: r.GetDormant(),
		MayLeave: r.GetMayLeave(), ClusterVersion: r.GetClusterVersion(),
		OldestRelease: cmp.Or(r.GetOldestRelease(),
			version.Cluster(r.GetClusterVersion()).OldestRelease()),
	}
	// A node of this release raises its peers, even while a driver of 0.7.0 waits for an older one.
	upgraded := func(n *adminpb.NodeStatus) bool { return n.GetVersion() == version.Release }
	if s.ClusterVersion < uint64(version.Oldest) && slices.ContainsFunc(r.GetNodes(), upgraded) {
		s.ClusterVersion, s.OldestRelease = uint64(version.Oldest), version.Oldest.OldestRelease()
	}
	if s.Collecting && len(s.Problems) == 0 {
		s.addProblem(finding.Transition, "the placement driver has just moved to another node and is still collecting node reports")
	}
	for _, n := range r.GetNodes() {
		report := newNode(n)
		if report.Live && !report.Decommissioned() {
			s.LiveNodes++
		}
		s.Nodes = append(s.Nodes, report)
		for _, a := range n.GetAlarms() {
			if !a.GetProblem() { // other alarms are already in Problems
				text := fmt.Sprintf("n%d %s", report.ID, a.GetText())
				late := finding.IsLate(a.GetName(), a.GetLate())
				s.addWarning(finding.OfAlarm(a.GetName(), false), text, late, report.ID)
				s.warnings[len(s.warnings)-1].Others = a.GetOthers()
			} else if finding.Kind(a.GetName()) == finding.Recovering {
				s.gone = append(s.gone, a.GetOthers()...)
				if report.Live { // a dead node's alarm may be stale
					s.finish = cmp.Or(s.finish, a.GetCommand())
				}
			}
		}
	}
	s.addSupport(r.GetNodes())
	s.addMovements(r)
	s.addUnconfirmed()
	s.addEncryption()
	s.addBackups(r)
	s.addHeldHistory(r)
	s.addMode(r)
	s.addQuotas(r)
	s.addAvailability(found)
	s.classify(r.GetReady())
	s.diagnose()
	return s
}

func newNode(n *adminpb.NodeStatus) Node {
	d := cmp.Or(n.GetNode(), &metapb.NodeDescriptor{})
	return Node{
		ID: d.GetNodeId(), Address: d.GetAddress(), HTTPAddress: d.GetHttpAddress(),
		Locality: d.GetLocality(), Live: n.GetLive(), SilentSeconds: n.GetSilentSeconds(),
		Replicas: n.GetReplicas(), Leaders: n.GetLeaders(), DiskBytes: n.GetDiskBytes(),
		DiskFreeBytes: n.GetDiskFreeBytes(), ReadOnly: n.GetReadOnly(),
		NotHeardYet: n.GetUnheard(), ComingBack: n.GetComingBack(),
		CutOff: n.GetCutOff(), Refused: n.GetRefused(), DiskStalled: n.GetDiskStalled(),
		Version: n.GetVersion(), UptimeSeconds: n.GetUptimeSeconds(),
		Membership: MembershipName(n.GetStanding()), ReplicaBytes: n.GetReplicaBytes(),
		CPUMicros: n.GetCpuMicrosPerSecond(), BytesWritten: n.GetWriteBytesPerSecond(),
		BytesRead: n.GetReadBytesPerSecond(),
		Dormancy:  newDormancy(n.GetDormancy()), Unconfirmed: n.GetUnconfirmed(),
		StoreKeyID: d.GetStoreKeyId(),
	}
}

// Decommissioned reports whether the node has left the cluster, so that its absence is expected.
func (n *Node) Decommissioned() bool { return n.Membership == Decommissioned }

// members counts the nodes that are not decommissioned.
func (s *Report) members() (count int) {
	for _, n := range s.Nodes {
		if !n.Decommissioned() {
			count++
		}
	}
	return count
}

// addresses counts the distinct node addresses, including those of decommissioned nodes.
func (s *Report) addresses() int {
	all := map[string]bool{}
	for _, n := range s.Nodes {
		all[n.Address] = true
	}
	return len(all)
}

// unknownEndpoints returns the endpoints that are not the address of any node.
func (s *Report) unknownEndpoints(endpoints []string) []string {
	return slices.DeleteFunc(slices.Clone(endpoints), func(e string) bool {
		return slices.ContainsFunc(s.Nodes, func(n Node) bool { return n.Address == e })
	})
}

// classify sets Health.
func (s *Report) classify(ready bool) {
	switch {
	case s.Leaderless > 0 || len(s.Nodes) == 0 || s.Ranges == 0 || s.availability.gap:
		s.Health = Unavailable
	case len(s.Problems) > 0 || s.UnderReplicated > 0 || s.LiveNodes < s.members() || !ready:
		s.Health = Degraded
	default:
		s.Health = Healthy
	}
	if s.Problems == nil {
		s.Problems = []string{}
	}
}

// Headline summarizes the report in one line.
func (s *Report) Headline() string {
	if s.Ranges == 0 {
		return fmt.Sprintf("%s  n%d is responding, but does not know the state of the cluster", s.Health,
			s.AnsweredBy)
	}
	silent, tolerates := "", humanize.Plural(s.Tolerates, "node failure")
	for _, n := range s.Nodes {
		if !n.Live && !n.Decommissioned() {
			silent += fmt.Sprintf(", n%d %s", n.ID, n.DownReason())
		}
	}
	if silent != "" {
		silent = " (" + strings.TrimPrefix(silent, ", ") + ")"
		tolerates = strings.Replace(tolerates, "node", "more node", 1)
	}
	dormant := ""
	if s.Dormant > 0 {
		dormant = fmt.Sprintf(", %d dormant", s.Dormant)
	}
	return fmt.Sprintf(
		"%s  %d of %s live%s · tolerates %s · %s, %d under-replicated, %d leaderless%s",
		s.Health, s.LiveNodes, humanize.Plural(s.members(), "node"), silent, tolerates,
		humanize.Plural(s.Ranges, "range"), s.UnderReplicated, s.Leaderless, dormant)
}

// DownReason describes why the node is not live.
func (n *Node) DownReason() string {
	switch {
	case n.Refused != "":
		return "refused by others"
	case n.lateBecauseOf != 0:
		return "responding late"
	case n.NotHeardYet:
		return "not heard yet"
	case n.DiskStalled && n.ReadOnly:
		return "not writing: its disk is full"
	case n.DiskStalled:
		return "not writing: its disk hangs"
	case n.ComingBack:
		return "coming back"
	case n.CutOff:
		return "cut off"
	case n.SilentSeconds == 0: // the duration is unknown
		return "not answering"
	}
	return "silent for " + humanize.Seconds(n.SilentSeconds)
}

// UnhealthyReason explains why the cluster fails a health check, or returns "" if it passes. A
// healthy cluster also fails if it has fewer nodes than the caller has endpoints.
func (s *Report) UnhealthyReason(endpoints []string) string {
	switch {
	case s.Health != Healthy:
		parts := []string{s.Headline()}
		for _, f := range s.Findings {
			if f.Severity == finding.Problem || f.Kind.ShortOfCPU() {
				parts = append(parts, f.Text)
			}
		}
		if next := s.Advice(); next != "" {
			parts = append(parts, "next: "+next)
		}
		return strings.Join(parts, "; ")
	case s.addresses() < len(endpoints):
		return fmt.Sprintf("%s, but you listed %s and no node has the address %s", s.Headline(),
			humanize.Plural(len(endpoints), "endpoint"), strings.Join(s.unknownEndpoints(endpoints), ", "))
	}
	return ""
}
