// Command bench runs Flotilla's benchmarks on real processes on this machine, and generates the
// tables of docs/reference/benchmarks.md. Run it from the repository root:
//
//	go run ./test/bench NAME... [flags]
//	go run ./test/bench all -write
//
// Each section starts its own clusters with package testcluster, loads them with flotilla-loadtest
// or etcd's benchmark tool, and prints a Markdown table. A failed section does not stop the others.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// section is one benchmark. It generates one section of the benchmarks page.
type section struct {
	name, help string
	run        func(*bench)
	limit      time.Duration // time limit when run by "all" with default sizes
}

// sections lists all benchmarks.
func sections() []section { return append(shortSections(), longSections()...) }

// longSections lists the benchmarks that run only when they are named.
func longSections() []section {
	return []section{
		{name: "steady", help: "overwrites while history is discarded, compared with etcd", run: steady},
		{name: "filesystem", help: "file-system metadata, compared with etcd", run: filesystem},
		{name: "api", help: "the public API over gRPC and JSON, compared with etcd", run: publicAPI},
		{name: "tail", help: "the worst seconds of a large store", run: tail},
		{name: "resolution", help: "this build compared with itself, in turns", run: resolution},
		{name: "large", help: "a large store, compared with a small one and bare Pebble", run: large},
		{name: "large-etcd", help: "a large store, compared with etcd", run: largeEtcd},
		{name: "soak", help: "overwrites at 70% of the peak rate, for several GC windows", run: soak},
		{name: "memory", help: "more data than each node's cgroup memory limit", run: memoryLimit},
		{name: "scale", help: "3, 6 and 9 nodes with equal cgroup CPU quotas", run: scale},
		{name: "spans", help: "starting a scan and a watch of 10,000 ranges from 50 ms away", run: spans},
		{name: "range-count", help: "puts over 1,000 ranges, compared with 48", run: rangeCount},
		{name: "backup", help: "the backup agent's recovery point and costs", run: backup},
		{name: "restore", help: "a restore and a base backup, compared with kv import", run: restoreSection},
		{name: "expiry", help: "the latency of other requests while many keys expire", run: expirySection},
		{name: "kubernetes", help: "node lease renewals with watchers, compared with etcd", run: kubernetes},
		{name: "fairness", help: "one busy tenant among 100, on both protocols", run: fairness},
	}
}

// defaults returns the flags whose default differs for a section.
func (s section) defaults() string {
	return map[string]string{
		"steady":      "-duration 220s",
		"tail":        "-records 5000000 -duration 1m -beside other",
		"api":         "-duration 4s",
		"against":     "-duration 5s",
		"resolution":  "-duration 5s -runs 5",
		"large":       "-records 10000000 -duration 2m -runs 1 -beside small,pebble",
		"large-etcd":  "-records 5000000 -duration 2m -runs 1 -beside etcd",
		"soak":        "-duration 45m",
		"memory":      "-records 10000000 -duration 2m",
		"scale":       "-duration 15s -runs 1",
		"range-count": "-duration 5s",
		"backup":      "-records 500000 -duration 4s -rate 5000",
		"restore":     "-records 10000000",
		"expiry":      "-records 1000000 -duration 15s",
		"kubernetes":  "-records 5000 -value-size 512 -duration 6s",
		"fairness":    "-records 10000 -duration 5s -rate 100",
	}[s.name]
}

// shortSections lists the benchmarks that "all" runs, in order.
func shortSections() []section {
	const s = time.Second
	return []section{
		{"peers", "puts and gets with the native client, compared with etcd", peers, 130 * s},
		{"etcd-tool", "the etcd API under etcd's benchmark tool, compared with etcd", etcdTool, 130 * s},
		{"failover", "unavailability when a node is killed or paused", failover, 110 * s},
		{"against", "this build compared with another, in turns", against, 110 * s},
		{"transactions", "bank transfers, compared with etcd", transactions, 80 * s},
		{"rolling", "a rolling restart under load", rolling, 60 * s},
		{"watch", "watch latency", watchLatency, 50 * s},
		{"ranges", "idle cost and restart time with many ranges", manyRanges, 130 * s},
		{"growth", "adding, decommissioning and losing nodes under load", growth, 110 * s},
		{"cluster", "YCSB workloads on three nodes", clusterLoads, 70 * s},
		{"etcd-api", "a Kubernetes-like load on the etcd API, compared with etcd", etcdAPI, 60 * s},
	}
}

// options holds the flags. For loads, clients and ranges, the zero value selects each section's
// own default.
type options struct {
	duration, timeout          time.Duration
	runs, rate, peak           int
	records, valueSize, ranges int
	memory                     int
	cpu                        float64
	loads, beside, nodeFlags   []string
	parts, protocols           []string
	clients, nodes             []int
	bin, other, etcd, etcdTool string
	page, data, profiles       string
	write                      bool

	sections []section
	all      bool
	args     []string // the flags as given
	sizes    []string // the flags that affect results, as shown on the page
}

func (o *options) register(f *flag.FlagSet) {
	f.DurationVar(&o.duration, "duration", 1500*time.Millisecond, "length of one measurement")
	f.DurationVar(&o.timeout, "timeout", 0, `limit for the whole command (default 12m for "all" with default sizes, otherwise none)`)
	f.IntVar(&o.runs, "runs", 3, "measurements per row; tables show the median")
	f.IntVar(&o.rate, "rate", 2000, "backup: operations per second; fairness: of all quiet tenants")
	f.IntVar(&o.records, "records", 100_000, "records to load")
	f.IntVar(&o.valueSize, "value-size", 256, "value size in bytes")
	f.IntVar(&o.peak, "peak", 0, "soak, tail: the peak in puts per second (default: measured)")
	f.IntVar(&o.ranges, "ranges", 0, "number of ranges (default depends on the section)")
	f.Func("loads", "`list` of flotilla-loadtest workloads, bank-hot, or fs-OPERATION", func(list string) error {
		o.loads = split(list)
		for _, name := range o.loads {
			if _, err := loadtest.FindWorkload(name); err != nil && ownKeys(name) == "" {
				return err
			}
		}
		return nil
	})
	f.Func("parts", "backup: `list` of its measurements: base, throughput, recovery, idle", o.setParts)
	f.Func("protocols", "against, fairness: `list` of protocols: etcd, flotilla", func(list string) error {
		o.protocols = split(list)
		for _, name := range o.protocols {
			if name != "etcd" && name != "flotilla" {
				return fmt.Errorf("%q is not etcd or flotilla", name)
			}
		}
		return nil
	})
	f.Func("clients", "`list` of concurrency levels, such as 1,64,512", numbers(&o.clients))
	f.Func("nodes", "scale, fairness: ascending `list` of cluster sizes (default 3,6,9 and 1,3)", numbers(&o.nodes))
	f.Float64Var(&o.cpu, "cpu", 0.15, "scale: each node's CPU quota in cores")
	f.IntVar(&o.memory, "memory", 0, "memory: each node's limit in MiB (default: a quarter of the data)")
	f.Func("beside", "large, large-etcd, steady, tail: `list` of stores to compare with: small, pebble, etcd, other", func(list string) error {
		o.beside = split(list)
		known := []string{besideSmall, besidePebble, besideEtcd, besideOther}
		for _, name := range o.beside {
			if !slices.Contains(known, name) {
				return fmt.Errorf("%q is not small, pebble, etcd or other", name)
			}
		}
		return nil
	})
	f.Func("node-flags", "additional `flags` for Flotilla's nodes, separated by spaces", func(list string) error {
		o.nodeFlags = strings.Fields(list)
		return nil
	})
	f.StringVar(&o.data, "data", "", "large, large-etcd, tail, memory: `directory` in which to keep loaded data for later runs")
	f.StringVar(&o.profiles, "profile", "", "`directory` in which to save the nodes' CPU profiles of each measurement")
	f.StringVar(&o.bin, "bin", "", "directory of the binaries to measure (default: build this tree)")
	f.StringVar(&o.other, "other", "1f99e95e", "against, -beside other: a commit to build, or a directory of binaries named after their commit")
	f.StringVar(&o.etcd, "etcd", "bin/etcd", "etcd server binary")
	f.StringVar(&o.etcdTool, "etcd-tool", "bin/etcd-benchmark", "etcd's benchmark tool")
	f.StringVar(&o.page, "page", "docs/reference/benchmarks.md", "page that -write updates")
	f.BoolVar(&o.write, "write", false, "write each section's table to the page when the section ends")
}

// numbers returns a flag parser for a list of positive numbers.
func numbers(into *[]int) func(string) error {
	return func(list string) error {
		for _, word := range split(list) {
			n, err := strconv.Atoi(word)
			if err != nil || n < 1 {
				return fmt.Errorf("%q is not a positive number", word)
			}
			*into = append(*into, n)
		}
		return nil
	}
}

// forSection returns the options with a section's defaults for the flags that were not given.
func (o *options) forSection(s section) *options {
	own, f := &options{}, flag.NewFlagSet(s.name, flag.PanicOnError)
	own.register(f)
	_ = f.Parse(append(strings.Fields(s.defaults()), o.args...)) // parse has checked them
	own.bin = o.bin
	return own
}

func split(list string) []string { return strings.Fields(strings.ReplaceAll(list, ",", " ")) }

// parse reads the section names and the flags that follow them.
func parse(args []string, help io.Writer) (*options, error) {
	o, f := &options{}, flag.NewFlagSet("bench", flag.ContinueOnError)
	o.register(f)
	f.SetOutput(io.Discard)
	for ; len(args) > 0 && !strings.HasPrefix(args[0], "-"); args = args[1:] {
		i := slices.IndexFunc(sections(), func(s section) bool { return s.name == args[0] })
		switch {
		case args[0] == "all":
			o.sections, o.all = shortSections(), true
		case i < 0:
			return nil, fmt.Errorf("unknown benchmark %q", args[0])
		default:
			o.sections = append(o.sections, sections()[i])
		}
	}
	err := f.Parse(args)
	switch {
	case errors.Is(err, flag.ErrHelp):
		fmt.Fprint(help, "usage: go run ./test/bench all|NAME... [flags]\n\n")
		for _, s := range shortSections() {
			fmt.Fprintf(help, "  %-13s %s\n", s.name, s.help)
		}
		fmt.Fprint(help, "\nNot part of \"all\", with their own defaults:\n\n")
		for _, s := range longSections() {
			fmt.Fprintf(help, "  %-13s %s\n  %13s (%s)\n", s.name, s.help, "", s.defaults())
		}
		fmt.Fprintln(help)
		f.SetOutput(help)
		f.PrintDefaults()
		return nil, err
	case err != nil:
		return nil, err
	case f.NArg() > 0 || len(o.sections) == 0:
		return nil, errors.New("name at least one benchmark, and put the names before the flags")
	case min(o.runs, o.rate, o.records, o.valueSize) < 1 ||
		o.duration <= 0 || o.ranges < 0 || o.peak < 0:
		return nil, errors.New("-duration, -runs, -rate, -peak, -records, -value-size and -ranges must be positive")
	case !(o.cpu >= minQuota) || o.memory < 0:
		return nil, fmt.Errorf("-cpu must be at least %v, and -memory must be positive", minQuota)
	case !slices.IsSorted(append([]int{o.minNodes()}, o.nodes...)):
		return nil, fmt.Errorf("-nodes must be ascending, and at least %d", o.minNodes())
	}
	o.args, o.sizes = args, sizeFlags(f, o)
	return o, nil
}

// minNodes returns the smallest cluster that all selected sections can use.
func (o *options) minNodes() int {
	if slices.ContainsFunc(o.sections, func(s section) bool { return s.name != "fairness" }) {
		return clusterSize
	}
	return 1
}

// sizeFlags returns the command-line flags that affect results. It omits paths.
func sizeFlags(f *flag.FlagSet, o *options) (words []string) {
	f.Visit(func(given *flag.Flag) {
		switch given.Name {
		case "duration", "runs", "rate", "peak", "records", "value-size", "ranges", "cpu", "memory":
			words = append(words, "-"+given.Name, given.Value.String())
		case "loads":
			words = append(words, "-loads", strings.Join(o.loads, ","))
		case "parts":
			words = append(words, "-parts", strings.Join(o.parts, ","))
		case "protocols":
			words = append(words, "-protocols", strings.Join(o.protocols, ","))
		case "beside":
			words = append(words, "-beside="+strings.Join(o.beside, ","))
		case "node-flags":
			words = append(words, "-node-flags", strconv.Quote(strings.Join(o.nodeFlags, " ")))
		case "nodes":
			words = append(words, "-nodes", join(o.nodes, ","))
		case "clients":
			words = append(words, "-clients", join(o.clients, ","))
		}
	})
	return words
}

func join(numbers []int, sep string) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(numbers), "[]"), " ", sep)
}

func main() {
	o, err := parse(os.Args[1:], os.Stdout)
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "bench: %v (see go run ./test/bench -help)\n", err)
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(),
		os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	err = run(ctx, o)
	stop()
	testcluster.RemoveBuilds()
	if err != nil {
		fmt.Fprintf(os.Stderr, "bench: %v\n", err)
		os.Exit(1)
	}
}

// allTimeout is the time limit for "all" with default sizes.
const allTimeout = 12 * time.Minute

func run(ctx context.Context, o *options) (err error) {
	if _, err := os.Stat("test/bench"); err != nil {
		return errors.New("run this command from the repository root")
	}
	limited := o.all && len(o.sizes) == 0
	if o.timeout == 0 && limited {
		o.timeout = allTimeout
	}
	if o.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, o.timeout)
		defer cancel()
	}
	if o.bin == "" {
		if o.bin, err = testcluster.BuildCurrent(); err != nil {
			return err
		}
	}
	origin := describeOrigin(o.page)
	var failed []string
	for _, s := range o.sections {
		if !limited {
			s.limit = 0
		}
		if ctx.Err() != nil || !runSection(ctx, o, s, origin) {
			failed = append(failed, s.name)
		}
	}
	if len(failed) > 0 {
		return fmt.Errorf("failed or not completed: %s", strings.Join(failed, " "))
	}
	return nil
}

// runSection runs one section, publishes the rows that it completed, and reports whether it passed.
func runSection(ctx context.Context, o *options, s section, origin string) bool {
	start := time.Now()
	b := &bench{options: o.forSection(s), name: s.name}
	b.Logf("starting")
	b.execute(ctx, s.limit, s.run)
	b.Logf("ended after %v", time.Since(start).Round(time.Second))
	command := strings.Join(append([]string{"go run ./test/bench", s.name}, o.sizes...), " ")
	text := render(b.tables, command+b.extraFlags, origin, b.failed)
	if text == "" {
		return false
	}
	fmt.Printf("## %s\n\n%s\n", s.name, text)
	if o.write {
		if err := updatePage(o.page, s.name, text); err != nil {
			b.Errorf("%v", err)
		}
	}
	return !b.failed
}
