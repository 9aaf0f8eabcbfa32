package main

import (
	"flag"
	"io"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// The section itself fails on a failed request, a wrong value or a node that dies.
func TestSizeCopiesLittleMoreThanItMust(t *testing.T) {
	if !*sizeTest {
		t.Skip("make test-size runs this")
	}
	t.Chdir("../..")
	o, err := parse(append(strings.Fields("size -gb 0.1 -duration 10s -rate 200 -node-flags"),
		"--range-size=8MiB --gc-window=30s"), io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	defer testcluster.RemoveBuilds()
	if o.bin, err = testcluster.BuildCurrent(); err != nil {
		t.Fatal(err)
	}
	var r *sizeRun
	b := &bench{name: "size", options: o.forSection(o.sections[0])}
	if b.execute(t.Context(), 0, func(b *bench) { r = b.measureSize() }); b.failed {
		t.FailNow()
	}
	if got := r.overhead[stepRestart]; got > 2 {
		t.Errorf("%s: copied %.2f times what the nodes missed", stepRestart, got)
	}
	// A replacement repairs onto any node first, and may then move each replica once more.
	for step, limit := range map[string]float64{stepOutage: 2, stepAdd: 1.5, stepReplace: 2.5} {
		if got := r.overhead[step]; !(got > 0.5 && got <= limit) {
			t.Errorf("%s: copied %.2f times the minimum, want at most %v", step, got, limit)
		}
	}
}

var sizeTest = flag.Bool("size", false, "run a small version of the size benchmark")
