package main

import (
	"cmp"
	"fmt"
	"strings"
	"time"
)

// scans compares two builds' commands on many ranges. Each build uses its own client, because that
// is where reading ahead happens.
func scans(b *bench) {
	other, name := b.otherBuild()
	ranges := cmp.Or(b.ranges, 1000)
	t := b.table(fmt.Sprintf("This build / %s. %s in %s ranges; %s.",
		name, b.dataset(), count(ranges), b.medians()), "command", "ms", "ratio")
	var stores [2]*store
	for i, bin := range []string{b.bin, other} {
		stores[i] = b.newFlotilla(bin, "flotilla", fixedRanges()...)
		stores[i].launch()
		stores[i].presplit(ranges)
	}
	prepareTogether(stores[:], "get")
	for _, s := range stores {
		s.awaitIdle()
	}
	measure := func(runs int, args ...string) {
		c := comparison{series{}, series{}}
		for run := range runs {
			for turn := range stores {
				i := (run + turn) % len(stores) // the build that goes first alternates
				c[i].add("ms", stores[i].timeCommand(args...).Seconds()*1000)
			}
		}
		t.row("`"+strings.Join(args, " ")+"`", c.medians("ms"), c.ratio("ms"))
	}
	measure(b.runs, "kv", "scan")
	measure(b.runs, "kv", "scan", "--reverse")
	measure(b.runs, "kv", "count")
	measure(10*b.runs, "kv", "scan", "--limit", "1")
	measure(1, "kv", "del", "--all")
}

// timeCommand runs the store's own flotilla command.
func (s *store) timeCommand(args ...string) time.Duration {
	began := time.Now()
	if r := s.Flotilla(args...); r.Code != 0 {
		s.b.Fatalf("flotilla %v exited with %d: %s", args, r.Code, r.Stderr)
	}
	return time.Since(began)
}
