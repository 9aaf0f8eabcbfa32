package observe

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// Finding is a problem or a likely cause of trouble.
type Finding = finding.Finding

// The thresholds of the findings. Each has an absolute minimum, because on a nearly idle cluster
// something always stands out.
const (
	// verySlowSync is a slow disk even if the other nodes' disks are no faster.
	verySlowSync = 100 * time.Millisecond

	// A key is hot if it gets minHotRate requests per second, and either hotShare of all requests
	// or hotFactor times as many as the last of the comparedKeys hottest keys.
	minHotRate   = 50
	hotShare     = 0.25
	hotFactor    = 20
	comparedKeys = 10
	maxHotKeys   = 3
	// unlistedShare is the highest share of the requests that sampling usually leaves unlisted.
	unlistedShare = 0.007

	// A client floods the cluster if it sends minFloodRate requests per second, floodShare of all
	// requests, and floodFactor times as many as the next client.
	minFloodRate    = 200
	floodShare      = 0.5
	floodFactor     = 3
	comparedClients = 64

	busyCPU    = 0.9 // of a node's cores
	errorShare = 0.05

	// minSlow slow requests within recentSlow make a finding.
	minSlow    = 3
	recentSlow = 30 * time.Second
)

// evidence holds what the findings need besides the rates. Any field may be unset.
type evidence struct {
	states  []*activitypb.MembersReply
	hot     *Hot
	clients *Clients
	slow    *Slow
	locks   lockFindings
}

func diagnose(t *Top, e evidence) []Finding {
	alarms := findAlarms(e.states)
	disks := findSlowDisks(t.Nodes, alarms)
	alarms = slices.DeleteFunc(alarms, func(a Finding) bool {
		return a.Kind == finding.SlowDisk && involves(disks, finding.SlowDisk, a.Nodes[0])
	})
	all := slices.Concat(findDown(t), findCutLinks(t.Nodes, finding.LateNodes(alarms)), disks,
		alarms, findSlowLinks(t.Nodes, alarms), findErrors(t), e.locks.found,
		findContendedKeys(e.hot),
		findBusy(e.clients), findHotKeys(t, e.hot), findBusyCPUs(t.Nodes), findSlowStage(e.slow))
	for i := range all {
		all[i].Text, all[i].Advice = Escape(all[i].Text), Escape(all[i].Advice)
	}
	return finding.Explain(all)
}

// involves reports whether a finding of a kind names a node.
func involves(all []Finding, kind finding.Kind, node uint64) bool {
	return slices.ContainsFunc(all, func(f Finding) bool {
		return f.Kind == kind && slices.Contains(f.Nodes, node)
	})
}

func duration(secs float64) time.Duration { return time.Duration(secs * float64(time.Second)) }

// findSlowDisks applies the nodes' own definition of a slow disk, but does not wait for it to last.
func findSlowDisks(nodes []TopNode, alarms []Finding) (found []Finding) {
	for _, n := range nodes {
		var others []float64
		for _, o := range nodes {
			if o.Node != n.Node && o.Fsync.Mean > 0 {
				others = append(others, o.Fsync.Mean)
			}
		}
		// A node acts only if most others are fast. The finding needs only half of them, because
		// two slow disks of three delay every write.
		usual, most := 0.0, 0.0
		if slices.Sort(others); len(others) > 0 {
			usual, most = others[(len(others)-1)/2], others[len(others)/2]
		}
		// One outlier dominates the mean of a quiet node, so the median must agree. It is only
		// known to within a factor of two.
		own := duration(min(n.Fsync.Mean, 2*n.Fsync.P50))
		outlier := usual > 0 && finding.IsSlowDisk(own, duration(usual), n.pressure.SyncDelay())
		if n.pressure.High() || !outlier && own < verySlowSync {
			continue
		}
		text := fmt.Sprintf("n%d's disk is slow: the average fsync takes %s", n.Node, humanize.Duration(n.Fsync.Mean))
		if usual > 0 {
			text += fmt.Sprintf(", compared with %s on other nodes", humanize.Duration(usual))
		}
		switch {
		case involves(alarms, finding.SlowDisk, n.Node):
			text += "; it is transferring its leaders away"
		case outlier && finding.IsSlowDisk(own, duration(most), n.pressure.SyncDelay()):
			text += "; it has not acted yet, and transfers its leaders if this lasts about 15 seconds"
		default:
			text += "; it keeps its leaders, because too few other nodes are much faster"
		}
		found = append(found, finding.New(finding.SlowDisk, text, n.Node))
	}
	return found
}

func findAlarms(states []*activitypb.MembersReply) (found []Finding) {
	for _, s := range states {
		node := s.GetNodeId()
		for _, a := range s.GetAlarms() {
			kind := finding.OfAlarm(a.GetName(), a.GetProblem())
			f := finding.New(kind, fmt.Sprintf("n%d %s", node, a.GetText()), node)
			f.Late, f.Others = finding.IsLate(a.GetName(), a.GetLate()), a.GetOthers()
			found = append(found, f)
		}
		if s.GetDiskStalled() && !involves(found, finding.DiskFull, node) {
			text := fmt.Sprintf("n%d cannot write: its disk is stalled", node)
			found = append(found, finding.New(finding.DiskStalled, text, node))
		}
	}
	return found
}

func findErrors(t *Top) []Finding {
	if t.Total.Errors < 1 || t.Total.Errors < errorShare*t.Total.Requests {
		return nil
	}
	worst := slices.MaxFunc(t.Operations, func(a, b Operation) int {
		return cmp.Compare(a.Errors, b.Errors)
	})
	return []Finding{finding.New(finding.Errors, fmt.Sprintf("%s of requests fail, mostly %s",
		FormatShare(ratio(t.Total.Errors, t.Total.Requests)), worst.Name))}
}

func findBusyCPUs(nodes []TopNode) (found []Finding) {
	for _, n := range nodes {
		if n.Cores > 0 && n.CPU >= busyCPU*float64(n.Cores) {
			text := fmt.Sprintf("n%d's CPU is saturated: it uses %.1f of %s", n.Node, n.CPU,
				humanize.Plural(n.Cores, "core"))
			found = append(found, finding.New(finding.Saturated, text, n.Node))
		}
	}
	return found
}

func findHotKeys(t *Top, hot *Hot) (found []Finding) {
	if hot == nil {
		return nil
	}
	listed := 0.0
	for _, k := range hot.Keys {
		listed += k.Requests
	}
	// A batch is one request for many keys, and the two rates cover slightly different periods.
	total := max(t.Total.Requests, listed)
	threshold := hotShare * total
	switch {
	case len(hot.Keys) == comparedKeys:
		threshold = min(threshold, hotFactor*hot.Keys[comparedKeys-1].Requests)
	case listed < total/2: // most requests are for keys that are too cold to be listed
		threshold = hotFactor * unlistedShare * total
	}
	for _, k := range first(hot.Keys, maxHotKeys) {
		if k.Requests < max(minHotRate, threshold) {
			break
		}
		if hot.isContended(k.Key) {
			continue // that finding says more
		}
		text := fmt.Sprintf("the key %s is hot: %s reads and %s writes per second on %s, %s of all requests",
			k.Label, FormatRate(k.Reads), FormatRate(k.Writes), nodeList(k.Nodes),
			FormatShare(k.Requests/total))
		f := finding.New(finding.HotKey, text, k.Nodes...)
		f.Advice = "a split cannot divide one key: cache it, or read it from followers with bounded staleness"
		if k.Writes > k.Reads {
			f.Advice = "a split cannot divide one key: batch its writes, or spread them over several keys"
		}
		found = append(found, f)
	}
	return found
}

// findBusy prefers to name one client, because that is easier to find than all of a user's.
func findBusy(c *Clients) []Finding {
	flood, users := findFlood(c), findBusyUsers(c)
	if len(flood) > 0 && c.Clients[0].User != "" {
		users = slices.DeleteFunc(users, func(f Finding) bool {
			return strings.HasPrefix(f.Text, "user "+c.Clients[0].User+" ")
		})
	}
	return append(flood, users...)
}

func findFlood(c *Clients) []Finding {
	if c == nil || len(c.Clients) == 0 {
		return nil
	}
	// A client that has not identified itself is listed once for each node. Its connections are
	// the busiest ones from one host and user that lead to different nodes.
	top := c.Clients[0]
	rate, nodes, rest := top.Requests, slices.Clone(top.Nodes), c.Clients[1:]
	addresses := []string{top.Address}
	counted := func(n uint64) bool { return slices.Contains(nodes, n) }
	for len(rest) > 0 && sameSource(top, rest[0]) && floodFactor*rest[0].Requests > top.Requests &&
		!slices.ContainsFunc(rest[0].Nodes, counted) {
		rate, nodes = rate+rest[0].Requests, append(nodes, rest[0].Nodes...)
		addresses, rest = append(addresses, rest[0].Address), rest[1:]
	}
	if rate < minFloodRate || rate < floodShare*c.Requests ||
		len(rest) > 0 && top.Requests < floodFactor*rest[0].Requests {
		return nil
	}
	who := strings.Join(addresses, ", ")
	if top.Name != "" {
		who += fmt.Sprintf(" (%s)", top.Name)
	}
	if top.User != "" {
		who = fmt.Sprintf("user %s at %s", top.User, who)
	}
	slices.Sort(nodes)
	text := fmt.Sprintf("one client sends %s of all requests: %s, %s per second (latest: %s)",
		FormatShare(min(1, rate/c.Requests)), who, FormatRate(rate), top.LastOperation)
	return []Finding{finding.New(finding.BusyClient, text, nodes...)}
}

func sameSource(a, b Client) bool {
	host := func(c Client) string { return c.Address[:max(0, strings.LastIndex(c.Address, ":"))] }
	return a.User == b.User && a.Protocol == b.Protocol && host(a) == host(b)
}

func findSlowStage(s *Slow) []Finding {
	if s == nil || s.Matched < minSlow {
		return nil
	}
	stage, share := dominantOf(s.Stages, s.Requests)
	var nodes []uint64
	count := uint64(0)
	for _, r := range s.Requests {
		if count += 1 + r.Skipped; r.Dominant == stage {
			nodes = append(nodes, r.Node)
		}
	}
	slices.Sort(nodes)
	text := fmt.Sprintf("%d slow requests in the last %v spent %s of their time in %s",
		count, recentSlow, FormatShare(share), stage)
	f := finding.New(finding.SlowRequests, text, slices.Compact(nodes)...)
	f.Advice = ExplainStage(stage)
	if len(f.Nodes) > 0 {
		f.Text += ", on " + nodeList(f.Nodes)
	}
	return []Finding{f}
}
