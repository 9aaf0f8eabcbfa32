package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// stableFor is how long a world must stay stable to count as converged. It exceeds the schedulers'
// retry intervals.
const stableFor = 40 * time.Second

// player runs the commands of one script.
type player struct{ w *World }

// verb implements a script command. It returns the output, and an error if the script fails.
type verb func(w *World, c *command) (string, error)

// verbs returns the implementations of all commands except "world".
func verbs() map[string]verb {
	return map[string]verb{
		"add": addNodes, "kill": kill, "start": start, "flap": startFlap,
		"membership": setMembership, "load": load, "rules": setRules, "placement": reach, "pause": pause,
		"operate": operate, "explain": explain, "mark": mark, "run": run,
		"converge": converge, "quiet": quiet, "expect": expect, "nodes": nodes, "progress": progress,
	}
}

// do runs one command.
func (p *player) do(c *command) (string, error) {
	if c.verb == "world" {
		w, err := makeWorld(c)
		if err != nil {
			return "", err
		}
		p.w = w
		return w.describe(), w.violationError()
	}
	if p.w == nil {
		return "", errNoWorld
	}
	act := verbs()[c.verb]
	if act == nil {
		return "", fmt.Errorf("unknown command: %s", c.verb)
	}
	text, err := act(p.w, c)
	if err == nil {
		err = c.check()
	}
	if err == nil {
		err = p.w.violationError()
	}
	return text, err
}

// violationError returns the recorded invariant violations, if any.
func (w *World) violationError() error {
	if len(w.violations) == 0 {
		return nil
	}
	return fmt.Errorf("%d violations:\n%s", len(w.violations), strings.Join(w.violations, "\n"))
}

// makeWorld implements
//
//	world nodes=N zones=a,b,c regions=x,y disks=1T,2T in= out= cores= tenants=a,b
//	      ranges= bytes= skew= size= factor= dead-after= merge-below= merge-after= seed=
//	      max-peers= [shuffled]
//
// Zones, regions and disks are assigned round-robin.
func makeWorld(c *command) (*World, error) {
	cfg := Config{
		Seed: uint64(c.count("seed", 1)), Tenants: c.list("tenants"), Ranges: c.count("ranges", 0),
		RangeBytes: c.size("bytes", 0), Skew: c.number("skew", 0), RangeSize: c.size("size", 0),
		Factor: c.count("factor", 0), DeadAfter: c.time("dead-after", 0),
		MergeBelow: c.size("merge-below", 0), MergeAfter: c.time("merge-after", 0),
		MaxPeers: c.count("max-peers", defaults.MaxPeers), Shuffled: slices.Contains(c.words, "shuffled"),
	}
	specs, err := readSpecs(c, c.count("nodes", 3))
	if err != nil {
		return nil, err
	}
	cfg.Nodes = specs
	if err := c.check(); err != nil {
		return nil, err
	}
	w, err := New(cfg)
	if err != nil {
		return nil, err
	}
	w.Run(20 * time.Second) // let all nodes report and finish probation
	w.mark()
	return w, nil
}

func readSpecs(c *command, count int) ([]NodeSpec, error) {
	zones, regions, disks := c.list("zones"), c.list("regions"), c.list("disks")
	in, out, cores := c.size("in", 0), c.size("out", 0), c.number("cores", 0)
	specs := make([]NodeSpec, count)
	for i := range specs {
		s := &specs[i]
		s.In, s.Out, s.Cores = in, out, cores
		if len(zones) > 0 {
			s.Zone = zones[i%len(zones)]
		}
		if len(regions) > 0 {
			s.Region = regions[i%len(regions)]
		}
		if len(disks) > 0 {
			n, err := parseNumber(disks[i%len(disks)])
			if err != nil {
				return nil, fmt.Errorf("disks: %w", err)
			}
			s.Disk = int64(n)
		}
	}
	return specs, nil
}

func (w *World) describe() string {
	var replicas int
	var bytes int64
	for _, n := range w.nodes {
		replicas += len(n.holds)
		bytes += n.bytes
	}
	return fmt.Sprintf("%s %d nodes, %d ranges, %d replicas, %s\n%s", clock(w.now), len(w.nodes),
		len(w.ranges), replicas, size(bytes), w.trace())
}

// addNodes implements "add nodes=N zones= regions= disks= in= out= cores=".
func addNodes(w *World, c *command) (string, error) {
	specs, err := readSpecs(c, c.count("nodes", 1))
	if err != nil {
		return "", err
	}
	text := clock(w.now)
	for _, s := range specs {
		n, err := w.add(s)
		if err != nil {
			return "", err
		}
		text += fmt.Sprintf(" %v joins", n.id)
	}
	return text, nil
}

// chosen returns the nodes that the arguments select: n3, zone=a or region=x.
func (w *World) chosen(c *command) ([]*node, error) {
	var all []*node
	for _, name := range c.words {
		id, err := strconv.Atoi(strings.TrimPrefix(name, "n"))
		if err != nil || w.node(ids.NodeID(id)) == nil {
			return nil, fmt.Errorf("unknown node %q", name)
		}
		all = append(all, w.node(ids.NodeID(id)))
	}
	for _, key := range []string{"zone", "region"} {
		value, ok := c.take(key)
		for _, n := range w.nodes {
			if ok && n.has(key+"="+value) {
				all = append(all, n)
			}
		}
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s needs nodes, such as n1, zone=a or region=x", c.verb)
	}
	return all, nil
}

// kill implements "kill n1 n2" and "kill zone=a".
func kill(w *World, c *command) (string, error) {
	all, err := w.chosen(c)
	for _, n := range all {
		w.kill(n)
	}
	return "", err
}

// start implements "start n1" and "start zone=a".
func start(w *World, c *command) (string, error) {
	all, err := w.chosen(c)
	for _, n := range all {
		w.start(n)
	}
	return "", err
}

// startFlap implements "flap n1 down=5s up=7s for=5m".
func startFlap(w *World, c *command) (string, error) {
	down, up := c.time("down", 5*time.Second), c.time("up", 7*time.Second)
	until := w.now + c.time("for", time.Minute)
	all, err := w.chosen(c)
	for _, n := range all {
		w.flaps = append(w.flaps, &flap{n: n, up: up, down: down, next: w.now, until: until})
	}
	return "", err
}

// setMembership implements "membership draining|active|decommissioning n1".
func setMembership(w *World, c *command) (string, error) {
	if len(c.words) < 2 {
		return "", fmt.Errorf("usage: membership draining|active|decommissioning n1")
	}
	want, known := metapb.NodeStanding_value["NODE_STANDING_"+strings.ToUpper(c.words[0])]
	if !known {
		return "", fmt.Errorf("unknown membership state: %s", c.words[0])
	}
	c.words = c.words[1:]
	all, err := w.chosen(c)
	if err != nil {
		return "", err
	}
	d := w.driving()
	if d == nil {
		return "no placement driver is active", nil
	}
	text := ""
	for _, n := range all {
		of := []ids.NodeID{n.id}
		d.SetStanding(of, metapb.NodeStanding(want), func(_ []*adminpb.NodeProgress, err error) {
			if err != nil {
				text += fmt.Sprintf("%v: %v\n", n.id, err)
				return
			}
			w.membership[n.id] = metapb.NodeStanding(want)
		})
	}
	return text, nil
}

// load implements "load NAME tenant=a from=0 to=1 reads= writes= cpu= bytes= inserts=10% noise=20%"
// and "load NAME off". cpu (in microseconds) and bytes are per operation.
func load(w *World, c *command) (string, error) {
	if len(c.words) == 0 {
		return "", errors.New("missing workload name (usage: load NAME ...)")
	}
	l := &workload{name: c.words[0]}
	from, to, err := w.keys.tenant(c.text("tenant", w.keys.tenants[0]))
	if err != nil {
		return "", err
	}
	part := func(f float64) position { return from + position(f*float64(to-from)) }
	l.from, l.to = part(c.number("from", 0)), part(c.number("to", 1))
	if key, ok := c.take("key"); ok { // all load on one key
		f, err := parseNumber(key)
		if err != nil {
			return "", err
		}
		l.from, l.to = part(f), part(f)+1
	}
	l.reads, l.writes = c.number("reads", 0), c.number("writes", 0)
	each := c.number("bytes", 256)
	l.cpu = (l.reads + l.writes) * c.number("cpu", 40)
	l.readBytes, l.writeBytes = l.reads*each, l.writes*each
	l.inserts, l.noise = c.number("inserts", 0), c.number("noise", 0)
	w.setLoad(l)
	return "", nil
}

// setRules implements "rules [dry]", with one rule per line: name=eu prefix=eu/ replicas=3
// require=region=eu forbid= spread=zone isolation= leaders=zone=a.
func setRules(w *World, c *command) (string, error) {
	d := w.driving()
	if d == nil {
		return "no placement driver is active", nil
	}
	request := &adminpb.SetRulesRequest{
		Rules:  &metapb.RuleSet{Version: d.Rules().GetVersion()},
		DryRun: slices.Contains(c.words, "dry"),
	}
	for _, line := range c.body {
		r := parseCommand("rule "+line, nil)
		rule := &metapb.Rule{
			Name: r.text("name", ""), Prefix: []byte(r.text("prefix", "")),
			Replicas: uint32(r.count("replicas", w.cfg.Factor)), Require: r.list("require"),
			Forbid: r.list("forbid"), Spread: r.text("spread", ""), Leaders: r.list("leaders"),
			Isolation: r.text("isolation", ""),
		}
		if err := r.check(); err != nil {
			return "", err
		}
		request.Rules.Rules = append(request.Rules.Rules, rule)
	}
	text := "no answer\n"
	d.SetRules(request, func(r *adminpb.SetRulesReply, err error) {
		text = formatRulesReply(r, err)
		if err == nil && len(r.GetFaults()) == 0 && !request.DryRun {
			w.rules = r.GetRules().GetRules()
		}
	})
	return text, nil
}

func formatRulesReply(r *adminpb.SetRulesReply, err error) string {
	if err != nil {
		return err.Error()
	}
	var out strings.Builder
	for _, f := range r.GetFaults() {
		fmt.Fprintf(&out, "fault: %s\n", f)
	}
	for _, f := range r.GetWarnings() {
		fmt.Fprintf(&out, "warning: %s\n", f)
	}
	if len(r.GetFaults()) == 0 {
		fmt.Fprintf(&out, "%d ranges affected, %d replicas, %s and %d leaders to move\n",
			r.GetRangesAffected(), r.GetReplicasToMove(), size(int64(r.GetBytesToMove())),
			r.GetLeadersToMove())
	}
	for _, e := range r.GetExamples() {
		fmt.Fprintf(&out, "  %s\n", e)
	}
	return out.String()
}

// reach implements "placement off|on". Off makes range 1 unreachable.
func reach(w *World, c *command) (string, error) {
	switch strings.Join(c.words, " ") {
	case "off":
		w.cutOff = true
	case "on":
		w.cutOff = false
	default:
		return "", fmt.Errorf("usage: placement off|on")
	}
	w.follow()
	return "", nil
}

// pause implements "pause on|off".
func pause(w *World, c *command) (string, error) {
	text := ""
	if d := w.driving(); d != nil {
		d.Pause(slices.Contains(c.words, "on"), "the script",
			func(s *metapb.PlacementSettings, err error) {
				text = fmt.Sprintf("paused: %v", s.GetPaused())
				if err != nil {
					text = err.Error()
				}
			})
	}
	return text, nil
}

// operate implements "operate merge|relocate|transfer|scatter range=5 nodes=1,2,3 tenant=a".
func operate(w *World, c *command) (string, error) {
	d := w.driving()
	if len(c.words) == 0 {
		return "", fmt.Errorf("usage: operate merge|relocate|transfer|scatter range=5 nodes=1,2,3 tenant=a")
	}
	request := &adminpb.OperateRequest{RangeId: uint64(c.count("range", 0))}
	var targets []uint64
	for _, text := range c.list("nodes") {
		n, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return "", fmt.Errorf("operate: invalid node ID %q", text)
		}
		targets = append(targets, n)
	}
	switch c.words[0] {
	case "merge":
		request.What = &adminpb.OperateRequest_Merge{Merge: &adminpb.MergeWith{}}
	case "relocate":
		request.What = &adminpb.OperateRequest_Relocate{Relocate: &adminpb.Relocate{Nodes: targets}}
	case "transfer":
		request.What = &adminpb.OperateRequest_Transfer{
			Transfer: &adminpb.TransferTo{NodeId: slices.Concat(targets, []uint64{0})[0]}}
	case "scatter":
		prefix := kv.UserKey(nil, []byte(c.text("tenant", "")+"/"))
		end := slices.Clone(prefix)
		end[len(end)-1]++
		request.What = &adminpb.OperateRequest_Scatter{
			Scatter: &adminpb.Scatter{Start: prefix, End: end}}
	}
	if d == nil {
		return "no placement driver is active", nil
	}
	reply, err := d.Operate(request)
	if err != nil {
		return err.Error(), nil // record the rejection in the trace rather than fail the script
	}
	w.scatter = cmp.Or(reply.GetScatter().GetId(), w.scatter)
	return fmt.Sprintf("%d operators %s", len(reply.GetOperators()), reply.GetNote()), nil
}

// explain implements "explain range=5".
func explain(w *World, c *command) (string, error) {
	d := w.driving()
	if d == nil {
		return "no placement driver is active", nil
	}
	reply, err := d.Explain(&adminpb.ExplainRequest{RangeId: uint64(c.count("range", 2))})
	if err != nil {
		return err.Error(), nil
	}
	return strings.Join(reply.GetLines(), "\n"), nil
}

// Script commands that advance time, inspect the world and assert.

// mark implements "mark [tenant=eu label=region=eu]", which resets the counters and computes the
// minimum work. With a label, that is the work needed to move the tenant to nodes with the label;
// otherwise it is the work needed to balance the nodes.
func mark(w *World, c *command) (string, error) {
	w.mark()
	label, pinned := c.take("label")
	if pinned {
		w.minWork = w.pinnedWork(c.text("tenant", w.keys.tenants[0]), label)
	}
	return fmt.Sprintf("%s minimum: %d replicas, %s, %d leaders to move", clock(w.now), w.minWork.moves,
		size(w.minWork.bytes), w.minWork.transfers), nil
}

// of reports whether r holds keys of a tenant; "" matches any.
func (r *simRange) of(tenant string) bool {
	return tenant == "" || bytes.HasPrefix(r.desc.GetStart(), kv.UserKey(nil, []byte(tenant+"/")))
}

// pinnedWork returns the work needed to confine a tenant's replicas to nodes with a label.
func (w *World) pinnedWork(tenant, label string) minWork {
	var l minWork
	w.byStart.Scan(func(_ string, r *simRange) bool {
		if !r.of(tenant) {
			return true
		}
		_, voters := halves(r.desc)
		for _, id := range voters {
			if !w.node(id).has(label) {
				l.moves++
				l.bytes += r.bytes
			}
		}
		if leader := w.node(r.leader); leader != nil && !leader.has(label) {
			l.transfers++
		}
		return true
	})
	return l
}

// run implements "run 10s".
func run(w *World, c *command) (string, error) {
	d, err := onlyTime(c)
	if err != nil {
		return "", err
	}
	w.Run(d)
	return w.trace(), nil
}

func onlyTime(c *command) (time.Duration, error) {
	d, err := time.ParseDuration(strings.Join(c.words, " "))
	if err != nil {
		return 0, fmt.Errorf("%s needs a duration such as 10s, 5m or 1h: %w", c.verb, err)
	}
	return d, nil
}

// converge implements "converge within=10m leaders=10% bytes=15%", which runs until the world is
// stable and balanced within those bounds.
func converge(w *World, c *command) (string, error) {
	limit := w.now + c.time("within", 10*time.Minute)
	b := bounds{leaders: c.number("leaders", 0), bytes: c.number("bytes", 0)}
	began := w.now
	calm, why := time.Duration(-1), ""
	for ; ; w.Run(driverEvery) {
		if why = w.whyNotConverged(b); why != "" {
			calm = -1
		} else if calm < 0 {
			calm = w.now
		}
		if calm >= 0 && w.now-calm >= stableFor {
			break
		}
		if w.now >= limit {
			return w.trace() + w.summary(), fmt.Errorf("not converged after %s: %s\n%s", w.now-began, why,
				w.symptoms())
		}
	}
	if differs := w.compare(); differs != "" {
		return w.trace(), fmt.Errorf("%s", differs)
	}
	return fmt.Sprintf("%s%s converged after %s\n%s", w.trace(), clock(calm),
		(calm - began).Truncate(time.Second), w.summary()), nil
}

// symptoms returns diagnostics for a world that does not converge.
func (w *World) symptoms() string {
	var out strings.Builder
	w.table(&out)
	if d := w.driving(); d != nil {
		for _, p := range d.Status(w.now).GetProblems() {
			fmt.Fprintln(&out, p)
		}
	}
	fmt.Fprintln(&out, w.compare())
	return out.String()
}

// quiet implements "quiet 1h", which fails if any command is sent during that time.
func quiet(w *World, c *command) (string, error) {
	d, err := onlyTime(c)
	if err != nil {
		return "", err
	}
	orders, moves, transfers := w.counters.orders, w.counters.moves, w.counters.transfers()
	w.Run(d)
	if w.counters.orders != orders {
		return w.trace(), fmt.Errorf("%d commands in a converged world: %d replicas and %d leaders moved",
			w.counters.orders-orders, w.counters.moves-moves, w.counters.transfers()-transfers)
	}
	return w.trace() + clock(w.now), nil
}

// expect checks one assertion per line: a quantity, a comparison (<=, >= or =) and a number,
// optionally as a multiple of the minimum work, as in "moves <= 1.2 x least".
func expect(w *World, c *command) (string, error) {
	lines := slices.Clone(c.body)
	if c.raw != "" {
		lines = append(lines, c.raw)
		clear(c.named) // = is a comparison here, not a named argument
	}
	var out strings.Builder
	for _, line := range lines {
		text, err := w.checkExpectation(line)
		if err != nil {
			return out.String() + text, err
		}
		fmt.Fprintln(&out, text)
	}
	return out.String(), nil
}

// checkExpectation checks one line of expect.
func (w *World) checkExpectation(line string) (string, error) {
	f := strings.Fields(line)
	if len(f) != 3 && !(len(f) == 5 && f[3] == "x" && f[4] == "least") {
		return "", fmt.Errorf("expect %q: want QUANTITY <=|>=|= NUMBER [x least]", line)
	}
	is, unit, err := w.quantity(f[0])
	if err != nil {
		return "", err
	}
	bound, err := parseNumber(f[2])
	if err != nil {
		return "", err
	}
	if len(f) == 5 {
		base, ok := map[string]float64{"moves": float64(w.minWork.moves),
			"bytes": float64(w.minWork.bytes), "transfers": float64(w.minWork.transfers)}[f[0]]
		if !ok {
			return "", fmt.Errorf("expect %q: no minimum is known for %s", line, f[0])
		}
		bound *= base
	}
	holds := map[string]bool{"<=": is <= bound, ">=": is >= bound, "=": is == bound}[f[1]]
	text := fmt.Sprintf("%s %s, expected %s %s", f[0], unit(is), f[1], unit(bound))
	if !holds {
		return text, fmt.Errorf("expect %q: %s", line, text)
	}
	return text, nil
}

func asNumber(n float64) string { return strings.TrimSuffix(fmt.Sprintf("%.1f", n), ".0") }
func asBytes(n float64) string  { return size(int64(n)) }
func asShare(n float64) string  { return fmt.Sprintf("%.0f %%", 100*n) }
func asTime(n float64) string   { return time.Duration(n * float64(time.Second)).String() }

// quantity returns the value of a named quantity and its formatter.
func (w *World) quantity(name string) (float64, func(float64) string, error) {
	t := &w.counters
	what, of, _ := strings.Cut(name, ":")
	switch what {
	case "moves":
		return float64(t.moves), asNumber, nil
	case "moved-twice":
		return float64(t.twice), asNumber, nil
	case "bytes":
		return float64(t.bytes), asBytes, nil
	case "transfers":
		return float64(t.transfers()), asNumber, nil
	case "splits":
		return float64(t.splits), asNumber, nil
	case "load-splits":
		return float64(t.loadSplits), asNumber, nil
	case "merges":
		return float64(t.merges), asNumber, nil
	case "ranges":
		return float64(len(w.ranges)), asNumber, nil
	case "peers": // the most nodes that any node shares ranges with
		return float64(w.layout().peers), asNumber, nil
	case "replica-sets":
		return float64(w.layout().sets), asNumber, nil
	case "queued": // longest time that a snapshot waited for a slot, in seconds
		return t.queued.Seconds(), asTime, nil
	case "receive-rate": // peak bytes received by one node in a second
		return float64(t.receiveRate), asBytes, nil
	case "leaderless": // longest time any range had no leader, in seconds
		return t.leaderless.Seconds(), asTime, nil
	case "leaderless-now":
		return float64(w.vacant.Len()), asNumber, nil
	case "operators": // started operators of one kind
		return float64(w.watch.kind(of).begun), asNumber, nil
	case "failed": // failed operators of one kind
		return float64(w.watch.kind(of).failed), asNumber, nil
	case "jumped": // repairs that started before more urgent ones
		return float64(w.watch.jumped), asNumber, nil
	case "served": // fraction of a workload that is served
		for _, l := range w.workloads {
			if l.name == of && l.wanted > 0 {
				return l.served / l.wanted, asShare, nil
			}
		}
	case "busiest": // CPU demand on the busiest node, relative to the mean
		return w.busiest(), asNumber, nil
	case "leaders", "replicas": // in total, or on nodes with a label, as in leaders:region=eu
		return w.countOn(what, of), asNumber, nil
	}
	return 0, nil, fmt.Errorf("expect: unknown quantity %q", name)
}

func (w *World) busiest() float64 {
	var highest, sum, count float64
	for _, n := range w.nodes {
		if _, leads := w.usable(n); leads {
			highest, sum, count = max(highest, n.cpu), sum+n.cpu, count+1
		}
	}
	return highest * count / max(1, sum)
}

// countOn counts the leaders or replicas on one node or on nodes with a label. The suffix @tenant
// restricts the count to one tenant.
func (w *World) countOn(what, where string) float64 {
	where, tenant, _ := strings.Cut(where, "@")
	total := 0
	count := func(n *node) {
		if where == "" || n.has(where) || n.id.String() == where {
			total++
		}
	}
	w.byStart.Scan(func(_ string, r *simRange) bool {
		switch {
		case !r.of(tenant):
		case what == "leaders":
			if n := w.node(r.leader); n != nil {
				count(n)
			}
		default:
			_, voters := halves(r.desc)
			for _, id := range voters {
				count(w.node(id))
			}
		}
		return true
	})
	return float64(total)
}

// nodes implements "nodes", which prints a table.
func nodes(w *World, _ *command) (string, error) {
	var out strings.Builder
	fmt.Fprintln(&out, clock(w.now))
	w.table(&out)
	return out.String(), nil
}

// progress implements "progress", which prints drain and decommission progress as the driver
// reports it.
func progress(w *World, _ *command) (string, error) {
	d := w.driving()
	if d == nil {
		return "no placement driver is active", nil
	}
	var out strings.Builder
	if w.scatter != 0 {
		s := d.Operators(&adminpb.OperatorsRequest{ScatterId: w.scatter}).GetScatter()
		fmt.Fprintf(&out, "scatter: ended=%v, %d of %d ranges waiting, %s\n", s.GetEnded(),
			s.GetWaiting(), s.GetRanges(), cmp.Or(s.GetWhy(), "no obstacle"))
	}
	for _, p := range d.Nodes(w.now).GetNodes() {
		s := p.GetStatus()
		if s.GetStanding() == metapb.NodeStanding_NODE_STANDING_ACTIVE {
			continue
		}
		fmt.Fprintf(&out, "n%d %s: %d leaders, %d replicas, %s left", s.GetNode().GetNodeId(),
			strings.ToLower(strings.TrimPrefix(s.GetStanding().String(), "NODE_STANDING_")),
			p.GetLeadersLeft(), p.GetReplicasLeft(), size(int64(p.GetBytesLeft())))
		for _, why := range p.GetStuck() {
			fmt.Fprintf(&out, "; %s", why)
		}
		fmt.Fprintln(&out)
	}
	return out.String(), nil
}
