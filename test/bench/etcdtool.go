package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// mixedKeys is the number of keys that txn-mixed writes. Half of its requests count all keys.
const mixedKeys = 1000

func etcdTool(b *bench) {
	b.need(b.etcdTool)
	b.need(b.etcd)
	etcd := b.newEtcd().tolerateTurns()
	etcd.launch()
	stores := [2]*store{b.startFlotilla(b.bin, "etcd", inTurnsFlags(false)...), etcd}
	stores[0].putHello()
	clients := orDefault(b.clients, 512)[0]
	// The tool takes a request count, not a duration, so convert -duration using a typical rate.
	total := func(rate float64) int { return max(clients, int(rate*b.duration.Seconds())) }
	concurrent := fmt.Sprintf(" --conns %d --clients %d --total ", min(clients, 32), clients)
	size := fmt.Sprint(" --val-size ", b.valueSize)
	keys := fmt.Sprint(size, " --key-space-size ", b.records)
	few := fmt.Sprint(size, " --key-space-size ", mixedKeys, concurrent)
	t := b.table(fmt.Sprintf("Flotilla / %s. One keyspace, %d clients; in turns, %s. Latency and the creation of keys are from one run alone.",
		etcd.name, clients, b.repeats()),
		"command", "requests/s", "ratio", "p50 ms", "p99 ms")
	measure := func(name string, runs int, command string) {
		c := compare(1, stores, func(s *store, m series) {
			defer s.profile(name, 0, b.duration)()
			b.must(parseToolOutput(s.startTool(command).wait(), m))
		})
		if runs > 0 {
			c[0][throughput], c[1][throughput] = toolInTurns(stores, command, runs)
		}
		rates, ratio := c.medians(throughput), c.ratioWithInterval(throughput)
		if name == "watch-latency" {
			rates, ratio = "fixed rate", ""
		}
		t.row(name, rates, ratio, c.medians(p50), c.medians(p99))
	}
	// txn-mixed runs first, while there are few keys. A write that creates a key changes the count,
	// so creating and updating are measured separately.
	const mixed = "txn-mixed all --limit 10"
	measure("txn-mixed, creating keys", 0, fmt.Sprint(mixed, few, 2*mixedKeys))
	for _, s := range stores {
		// Create the remaining keys. The tool's second pass differs from its first in a few keys.
		s.startTool(fmt.Sprint("put --sequential-keys", few, 2*mixedKeys)).wait()
	}
	measure("txn-mixed", b.runs, fmt.Sprint(mixed, few, total(5000)))
	measure("put", b.runs, fmt.Sprint("put", keys, concurrent, total(6000)))
	measure("range", b.runs, fmt.Sprint("range hello", concurrent, total(12000)))
	measure("txn-put", b.runs, fmt.Sprint("txn-put --txn-ops 4", keys, concurrent, total(1500)))
	measure("watch-latency", 0, fmt.Sprint("watch-latency --put-rate 100", size,
		" --put-total ", int(max(10, 75*b.duration.Seconds()))))
}

// startTool starts a command of etcd's benchmark tool.
func (s *store) startTool(command string) *job {
	flags := []string{"--precise", "--endpoints", strings.Join(s.endpoints, ",")}
	return s.b.startJob(s.b.etcdTool, append(flags, strings.Fields(command)...)...)
}

// toolInTurns repeats a command on two stores in turns, until each has completed it runs times, and
// returns the rates.
func toolInTurns(stores [2]*store, command string, runs int) (first, second []float64) {
	runners := [2]toolRunner{{store: stores[0]}, {store: stores[1]}}
	stores[1].freeze()
	for min(len(runners[0].rates), len(runners[1].rates)) < runs {
		runners[0].turn(command)
		runners[1].turn(command)
	}
	for i := range runners {
		r := &runners[i]
		if r.thaw(); r.job != nil {
			_ = r.job.cmd.Process.Kill()
			<-r.output
			_ = r.job.cmd.Wait()
		}
		r.reading.Wait()
	}
	return runners[0].rates[:runs], runners[1].rates[:runs]
}

// toolRunner is a store's part in toolInTurns.
type toolRunner struct {
	*store
	job     *job          // nil between two runs of the tool
	output  chan []string // receives the job's output when it ends
	reading sync.WaitGroup
	began   time.Time
	ran     time.Duration
	rates   []float64
}

// turn runs the tool for one turn, or until it ends, and leaves the store frozen.
func (r *toolRunner) turn(command string) {
	began := time.Now()
	defer r.freeze()
	if r.thaw(); r.job == nil {
		j, output := r.startTool(command), make(chan []string)
		r.job, r.output, r.began, r.ran = j, output, began, 0
		r.reading.Go(func() {
			var lines []string
			for j.lines.Scan() {
				lines = append(lines, j.lines.Text())
			}
			output <- lines
		})
	}
	r.b.must(r.job.cmd.Process.Signal(syscall.SIGCONT))
	select {
	case <-time.After(turnLength):
		r.b.must(r.job.cmd.Process.Signal(syscall.SIGSTOP))
		r.ran += time.Since(began)
	case lines := <-r.output:
		// The tool divides by the elapsed time, which includes the other store's turns.
		share := (r.ran + time.Since(began)).Seconds() / time.Since(r.began).Seconds()
		r.job.wait()
		m := series{}
		r.b.must(parseToolOutput(lines, m))
		r.job, r.rates = nil, append(r.rates, m[throughput][0]/share)
	}
}

// parseToolOutput adds the result of a command to a series. txn-mixed reports its reads and writes
// separately; the result is the sum of their rates, and the higher of each percentile.
func parseToolOutput(lines []string, into series) error {
	writes := slices.IndexFunc(lines, func(line string) bool {
		return strings.HasPrefix(line, "Total Write Ops")
	})
	if writes < 0 {
		return parseToolReport(lines, into)
	}
	both := series{}
	for _, part := range [][]string{lines[:writes], lines[writes:]} {
		if err := parseToolReport(part, both); err != nil {
			return err
		}
	}
	into.add(throughput, both[throughput][0]+both[throughput][1])
	into.add(p50, slices.Max(both[p50]))
	into.add(p99, slices.Max(both[p99]))
	return nil
}

// parseToolReport adds the last report of etcd's benchmark tool to a series. watch-latency prints
// two, and the last one is for the events.
func parseToolReport(lines []string, into series) error {
	last := map[string]float64{}
	for _, line := range lines {
		words := append(strings.Fields(line), "", "", "")
		var err error
		switch words[0] {
		case "Error":
			err = fmt.Errorf("etcd's benchmark tool reported errors:\n%s", strings.Join(lines, "\n"))
		case "Requests/sec:":
			clear(last)
			last[throughput], err = strconv.ParseFloat(words[1], 64)
		case "50%", "99%":
			var d time.Duration
			d, err = time.ParseDuration(words[2] + "s")
			last["p"+words[0][:2]] = float64(d) / float64(time.Millisecond)
		}
		if err != nil {
			return err
		}
	}
	for _, name := range []string{throughput, p50, p99} {
		value, found := last[name]
		if !found {
			return fmt.Errorf("etcd's benchmark tool reported no %s; increase -duration", name)
		}
		into.add(name, value)
	}
	return nil
}
