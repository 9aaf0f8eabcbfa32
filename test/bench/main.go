// Command bench runs Flotilla's benchmarks on real processes on this machine, and generates the
// tables of docs/reference/benchmarks.md. Run it from the repository root:
//
//	go run ./test/bench NAME... [flags]
//	go run ./test/bench all -write
//
// Each section starts its own clusters with package testcluster, loads them with flotilla-loadtest
// or etcd's benchmark tool, and prints a Markdown table. A failed section does not stop the others.
//
// With -write, each section that passes is saved for its commit and machine, and the page and the
// README's figures are written once all of the page's sections are saved. See [measureForPage].
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// options holds the flags. For loads, clients and ranges, the zero value selects each section's
// own default.
type options struct {
	duration, timeout           time.Duration
	gcWindow                    time.Duration
	runs, rate, peak            int
	records, valueSize, ranges  int
	memory                      int
	gigabytes                   float64
	cpu                         float64
	loads, beside, nodeFlags    []string
	parts, protocols, neighbors []string
	links, releases, shapes     []string
	multiples                   []float64
	clients, nodes              []int
	bin, other, etcd, etcdTool  string
	data, profiles              string
	postgres, nodeModules       string
	write, apart                bool

	sections []section
	all      bool
	args     []string // the flags as given
	sizes    []string // the flags that affect results, as shown on the page
}

func (o *options) register(f *flag.FlagSet) {
	f.DurationVar(&o.duration, "duration", 1500*time.Millisecond, "length of one measurement")
	f.DurationVar(&o.timeout, "timeout", 0, "limit for the whole command")
	f.DurationVar(&o.gcWindow, "gc-window", defaults.GCWindow, "soak: the nodes' --gc-window")
	f.IntVar(&o.runs, "runs", 3, "measurements per row; tables show the median")
	f.IntVar(&o.rate, "rate", 2000, "against: puts per second beside reads; backup, size: operations per second; failover, rolling: writes; fairness: of all quiet tenants")
	f.Float64Var(&o.gigabytes, "gb", 10, "size: gigabytes to load")
	f.IntVar(&o.records, "records", 100_000, "records to load")
	f.IntVar(&o.valueSize, "value-size", 256, "value size in bytes")
	f.IntVar(&o.peak, "peak", 0, "tail: the peak in puts per second (default: measured)")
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
	f.Func("parts", "`list` of measurements; against: loads, reads, writer, distant; counters: reads; backup: base, throughput, recovery, idle; fairness: requests, neighbors; million: backup, idle, scan, failures, driver, random", o.setParts)
	f.Func("protocols", "`list` of protocols; against: etcd, flotilla, api, api-json; overload: the first three; fairness: the first two; counters: the last three", func(list string) error {
		o.protocols = split(list)
		for _, name := range o.protocols {
			if name != "etcd" && name != "flotilla" && !isPublicAPI(name) {
				return fmt.Errorf("%q is not etcd, flotilla, api or api-json", name)
			}
		}
		return nil
	})
	f.Func("links", "overload: `list` of links (default fast,slow)", o.setLinks)
	f.Func("multiples", "overload: `list` of multiples of the capacity (default 0.5,1,2,4)", o.setMultiples)
	f.Func("releases", "overload: `list` of commits or directories of binaries to compare with; may be empty", func(list string) error {
		o.releases = split(list)
		return nil
	})
	f.Func("shapes", "shapes: `list` of the shapes to measure (default: all)", o.setShapes)
	f.Func("neighbors", "fairness: `list` of words that select neighbors by name, such as watches (default: all)", o.setNeighbors)
	f.BoolVar(&o.apart, "apart", false, "fairness: put the quiet user's leader on another node than its neighbor's")
	f.Func("clients", "`list` of concurrency levels, such as 1,64,512", numbers(&o.clients))
	f.Func("nodes", "scale, spread, fairness: ascending `list` of cluster sizes (default 3,6,9; 3,9; 1,3)", numbers(&o.nodes))
	f.Float64Var(&o.cpu, "cpu", 0.15, "scale: each node's CPU quota in cores")
	f.IntVar(&o.memory, "memory", 0, "each node's limit in MiB: its cgroup's for overload and memory (default: a quarter of the data), and GOMEMLIMIT for against, encryption, interfaces, postgres, size, steady and soak (0: 30% of the machine's)")
	f.Func("beside", "counters, large, large-etcd, shapes, steady, tail: `list` of stores to compare with: small, pebble, etcd, other", func(list string) error {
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
	f.StringVar(&o.data, "data", "", "large, large-etcd, tail, memory, million: `directory` in which to keep loaded data for later runs")
	f.StringVar(&o.profiles, "profile", "", "`directory` in which to save the nodes' CPU profiles of each measurement")
	f.StringVar(&o.bin, "bin", "", "directory of the binaries to measure (default: build this tree)")
	f.StringVar(&o.other, "other", previousCommit, "against, fairness, interfaces, -beside other: a commit to build, or a directory of binaries named after their commit")
	f.StringVar(&o.etcd, "etcd", "bin/etcd", "etcd server binary")
	f.StringVar(&o.etcdTool, "etcd-tool", "bin/etcd-benchmark", "etcd's benchmark tool")
	f.StringVar(&o.postgres, "postgres", "", "postgres: the server `binary` (default: from PATH, or Debian's newest)")
	f.StringVar(&o.nodeModules, "node-modules", "", "interfaces: the `directory` with @grpc/grpc-js and @grpc/proto-loader; adds rows for Node.js")
	f.BoolVar(&o.write, "write", false, `save the results, and write the page and the README's figures once all sections are saved; "all" skips saved sections`)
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
	_ = f.Parse(append(strings.Fields(s.defaults), o.args...)) // parse has checked them
	own.bin, own.data = o.bin, o.data
	return own
}

func split(list string) []string { return strings.Fields(strings.ReplaceAll(list, ",", " ")) }

// parse reads the section names and the flags that follow them.
func parse(args []string, help io.Writer) (*options, error) {
	o, f := &options{}, flag.NewFlagSet("bench", flag.ContinueOnError)
	o.register(f)
	f.SetOutput(io.Discard)
	for ; len(args) > 0 && !strings.HasPrefix(args[0], "-"); args = args[1:] {
		s, found := findSection(sections(), args[0])
		switch {
		case args[0] == "all":
			o.sections, o.all = pageSections(), true
		case !found:
			return nil, fmt.Errorf("unknown benchmark %q", args[0])
		default:
			o.sections = append(o.sections, s)
		}
	}
	err := f.Parse(args)
	switch {
	case errors.Is(err, flag.ErrHelp):
		printSections(help)
		f.SetOutput(help)
		f.PrintDefaults()
		return nil, err
	case err != nil:
		return nil, err
	case f.NArg() > 0 || len(o.sections) == 0:
		return nil, errors.New("name at least one benchmark, and put the names before the flags")
	case min(o.runs, o.rate, o.records, o.valueSize) < 1 ||
		min(o.duration, o.gcWindow) <= 0 || o.ranges < 0 || o.peak < 0:
		return nil, errors.New("-duration, -gc-window, -runs, -rate, -peak, -records, -value-size and -ranges must be positive")
	case !(o.cpu >= testcluster.MinQuota) || o.memory < 0:
		return nil, fmt.Errorf("-cpu must be at least %v, and -memory must be positive", testcluster.MinQuota)
	case !slices.IsSorted(append([]int{o.minNodes()}, o.nodes...)):
		return nil, fmt.Errorf("-nodes must be ascending, and at least %d", o.minNodes())
	}
	o.args, o.sizes = args, sizeFlags(f, o)
	return o, o.checkWrite()
}

// checkWrite refuses -write with options whose results do not belong on the page.
func (o *options) checkWrite() error {
	if !o.write {
		return nil
	}
	if o.bin != "" || o.data != "" || o.profiles != "" {
		return errors.New("-write builds and loads what it measures, without profiling; omit -bin, -data and -profile")
	}
	for _, s := range o.sections {
		if _, found := findSection(pageSections(), s.name); !found {
			return fmt.Errorf("%s is not on the page; omit -write", s.name)
		}
	}
	return nil
}

func printSections(w io.Writer) {
	list := func(title string, sections []section) {
		fmt.Fprintf(w, "%s, with their own defaults:\n\n", title)
		for _, s := range sections {
			if s.minutes > 0 {
				s.help += fmt.Sprintf(" (%v min)", s.minutes)
			}
			fmt.Fprintf(w, "  %-13s %s\n", s.name, s.help)
			if s.defaults != "" {
				fmt.Fprintf(w, "  %13s %s\n", "", s.defaults)
			}
		}
		fmt.Fprintln(w)
	}
	fmt.Fprint(w, "usage: go run ./test/bench all|NAME... [flags]\n\n")
	list(`The sections of "all" and of the page`, pageSections())
	list("Other sections", otherSections())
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
		case "duration", "runs", "rate", "peak", "records", "value-size", "ranges", "cpu", "memory",
			"gc-window":
			words = append(words, "-"+given.Name, given.Value.String())
		case "other":
			words = append(words, "-other", filepath.Base(o.other))
		case "loads":
			words = append(words, "-loads", strings.Join(o.loads, ","))
		case "apart":
			words = append(words, "-apart="+given.Value.String())
		case "neighbors":
			words = append(words, "-neighbors", strings.Join(o.neighbors, ","))
		case "parts":
			words = append(words, "-parts", strings.Join(o.parts, ","))
		case "protocols":
			words = append(words, "-protocols", strings.Join(o.protocols, ","))
		case "links":
			words = append(words, "-links", strings.Join(o.links, ","))
		case "multiples":
			words = append(words, "-multiples", join(o.multiples, ","))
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

func join[T int | float64](numbers []T, sep string) string {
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
	err = run(ctx, o, pageSections(), thisMachine())
	stop()
	testcluster.RemoveBuilds()
	if err != nil {
		fmt.Fprintf(os.Stderr, "bench: %v\n", err)
		os.Exit(1)
	}
}
