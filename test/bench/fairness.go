package main

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	// tenants is the number of keyspaces or native clients, including the busy one.
	tenants = 100
	// fairnessWarmup is how long the busy tenant runs before a measurement begins.
	fairnessWarmup = 500 * time.Millisecond

	p90 = "p90"
)

// quietTenant sends a put or a get.
type quietTenant func(ctx context.Context, put bool) error

// fairness measures what one busy tenant and many quiet ones cost each other. The nodes and the
// load tools run on separate cores, so that the tools are not what is starved. CPU quotas would not
// do, because a throttled node stops for the rest of a period, whatever it schedules.
func fairness(b *bench) {
	nodeCores, toolCores := b.divideCores()
	b.must(pinSelf(toolCores))
	if slices.Contains(b.parts, "requests") {
		busyTenant(b, nodeCores)
	}
	if slices.Contains(b.parts, "neighbors") {
		for _, nodes := range orDefault(b.nodes, 1, clusterSize) {
			all := allNeighbors()
			if nodes == 1 {
				all = scanningNeighbors()
			}
			neighbors(b, nodes, nodeCores, withWord(all, b.neighbors...))
		}
	}
}

// tenantCluster has a busy tenant, which the load tool plays, and many quiet ones.
type tenantCluster struct {
	*store
	quiet []quietTenant
}

// tenantResults holds one build's measurements. Each comparison is alone / together.
type tenantResults struct{ busy, quiet comparison }

// tenantRow is a load of the busy tenant, and each build's results with it.
type tenantRow struct {
	load    string
	clients int
	results [2]tenantResults
}

// busyTenant measures a tenant that sends many cheap requests, and compares two builds.
func busyTenant(b *bench, nodeCores []int) {
	other, name := b.otherBuild()
	own := b.table(fmt.Sprintf("%d tenants: one is busy, and the others send %s requests/s in total, half of them puts. The nodes share %d of the cores. Each cell is alone / together; %s.",
		tenants, count(b.rate), len(nodeCores), b.medians()),
		"nodes", "protocol", "busy tenant", "its ops/s", "ratio", "quiet p50 ms", "p90 ms", "p99 ms", "ratio")
	ratios := b.table(b.ratiosCaption(name), "nodes", "protocol", "busy tenant", "its ops/s alone",
		"together", "quiet p50 alone", "together", "quiet p99 alone", "together")
	for _, nodes := range orDefault(b.nodes, 1, clusterSize) {
		for _, protocol := range orDefault(b.protocols, "etcd", "flotilla") {
			if isPublicAPI(protocol) {
				b.Fatalf("this section cannot measure %s: give -protocols etcd or flotilla", protocol)
			}
			compared := b.compareTenants([2]string{b.bin, other}, nodes, protocol, nodeCores)
			for _, row := range compared {
				label := []string{
					count(nodes), strings.Replace(protocol, "flotilla", "native", 1),
					fmt.Sprintf("%s, %d clients", row.load, row.clients),
				}
				own.row(slices.Concat(label, row.results[0].cells())...)
				ratios.row(slices.Concat(label, row.results[0].ratiosTo(row.results[1]))...)
			}
		}
	}
}

// startTenants starts a cluster whose nodes all run on the given cores.
func (b *bench) startTenants(bin string, nodes int, protocol string, cores []int) tenantCluster {
	var flags []string
	if nodes < clusterSize {
		flags = []string{"--replication", "1"}
	}
	s := b.newFlotillaOf(nodes, bin, protocol, flags...).tolerateTurns()
	s.name, s.Bin = b.versionOf(bin), b.bin // both builds get the same load tool
	for _, n := range s.Nodes {
		n.Wrapper = []string{"taskset", "-c", join(cores, ",")}
	}
	s.launch()
	quiet := s.openQuietTenants()
	s.prepare("get")
	return tenantCluster{s, quiet}
}

// divideCores gives half of this process's cores to the nodes, and the rest to the load tools.
func (b *bench) divideCores() (nodes, tools []int) {
	cores, err := allowedCores()
	if err != nil || len(cores) < 2 {
		b.Fatalf("this benchmark needs Linux, taskset and at least two cores: found %v (%v)", cores, err)
	}
	b.Cleanup(func() { _ = pinSelf(cores) })
	return cores[:len(cores)/2], cores[len(cores)/2:]
}

// pinSelf moves this process, and the processes that it starts later, to the given cores.
func pinSelf(cores []int) error {
	out, err := exec.Command("taskset", "-acp", join(cores, ","), fmt.Sprint(os.Getpid())).CombinedOutput()
	if err != nil {
		return fmt.Errorf("taskset: %w: %s", err, out)
	}
	return nil
}

// openQuietTenants connects the quiet tenants, and writes the key of each. The busy tenant uses the
// default keyspace.
func (s *store) openQuietTenants() (all []quietTenant) {
	value := make([]byte, s.b.valueSize)
	for i := range tenants - 1 {
		name := fmt.Sprint("quiet-", i)
		if s.protocol == "etcd" {
			all = append(all, s.openKeyspace(name, s.endpoints[i%len(s.endpoints)], value))
		} else {
			all = append(all, s.openNative([]byte(name), value))
		}
		s.b.must(all[i](s.b.ctx, true))
	}
	return all
}

func (s *store) openKeyspace(name, endpoint string, value []byte) quietTenant {
	conn, err := grpc.NewClient("passthrough:///"+endpoint, grpc.WithAuthority(name+".keyspace"),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	s.b.must(err)
	s.b.Cleanup(func() { _ = conn.Close() })
	c, key := pb.NewKVClient(conn), []byte("key")
	return func(ctx context.Context, put bool) (err error) {
		if put {
			_, err = c.Put(ctx, &pb.PutRequest{Key: key, Value: value})
		} else {
			_, err = c.Range(ctx, &pb.RangeRequest{Key: key})
		}
		return err
	}
}

func (s *store) openNative(key, value []byte) quietTenant {
	c := s.Open()
	return func(ctx context.Context, put bool) (err error) {
		if put {
			_, err = c.Put(ctx, key, value)
		} else {
			_, err = c.Get(ctx, key)
		}
		return err
	}
}

func (b *bench) compareTenants(
	builds [2]string, nodes int, protocol string, cores []int,
) (rows []tenantRow) {
	for _, load := range orDefault(b.loads, "put", "get") {
		for _, clients := range orDefault(b.clients, 512) {
			row := tenantRow{load: load, clients: clients}
			for i := range row.results {
				row.results[i] = tenantResults{comparison{{}, {}}, comparison{{}, {}}}
			}
			rows = append(rows, row)
		}
	}
	var clusters [2]tenantCluster
	start := func(i int) *store {
		clusters[i] = b.startTenants(builds[i], nodes, protocol, cores)
		return clusters[i].store
	}
	b.alternate(len(rows), start, func(row, i int) {
		r := rows[row].results[i]
		earlier := r.busy.failures()
		clusters[i].measureTenants(r, rows[row].load, rows[row].clients)
		if failed := r.busy.failures(); failed != "0 / 0" && failed != earlier {
			b.Errorf("%s: requests of the busy tenant failed: %s", clusters[i].name, failed)
		}
	})
	return rows
}

// measureTenants measures the busy tenant alone, the quiet ones alone, and all together.
func (c tenantCluster) measureTenants(into tenantResults, load string, clients int) {
	flags := []string{"--clients", fmt.Sprint(clients)}
	c.awaitIdle() // with the warm-up, long enough for the quiet tenants to become inactive
	c.run(into.busy[0], phase{load + " alone", load, fairnessWarmup, c.b.duration}, flags...)
	c.awaitIdle()
	c.b.must(c.b.runQuiet(c.quiet, 0, into.quiet[0]))
	var group sync.WaitGroup
	var err error
	group.Go(func() { err = c.b.runQuiet(c.quiet, fairnessWarmup, into.quiet[1]) })
	c.run(into.busy[1], phase{load + " together", load, fairnessWarmup, c.b.duration}, flags...)
	group.Wait()
	c.b.must(err)
}

func (r tenantResults) cells() []string {
	return []string{
		r.busy.medians(throughput), r.busy[1].ratio(r.busy[0], throughput),
		r.quiet.medians(p50), r.quiet.medians(p90), r.quiet.medians(p99),
		r.quiet[1].ratio(r.quiet[0], p99),
	}
}

func (r tenantResults) ratiosTo(other tenantResults) (cells []string) {
	add := func(own, others comparison, name string) {
		for i := range own {
			cells = append(cells, comparison{own[i], others[i]}.ratioWithInterval(name))
		}
	}
	add(r.busy, other.busy, throughput)
	add(r.quiet, other.quiet, p50)
	add(r.quiet, other.quiet, p99)
	return cells
}

// runQuiet sends the requests of the quiet tenants at random times, without waiting for responses.
// It adds the latency percentiles of those that it sends after the warm-up to a series.
func (b *bench) runQuiet(quiet []quietTenant, warmup time.Duration, into series) (failed error) {
	var group sync.WaitGroup
	var mu sync.Mutex
	var millis []float64
	start := time.Now()
	for at := time.Duration(0); at < warmup+b.duration && b.ctx.Err() == nil; {
		time.Sleep(at - time.Since(start))
		measured := at >= warmup
		group.Go(func() {
			began := time.Now()
			err := quiet[rand.N(len(quiet))](b.ctx, rand.N(2) == 0)
			took := time.Since(began)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failed = fmt.Errorf("request of a quiet tenant: %w", err)
			} else if measured {
				millis = append(millis, float64(took)/float64(time.Millisecond))
			}
		})
		at += time.Duration(rand.ExpFloat64() * float64(time.Second) / float64(b.rate))
	}
	group.Wait()
	into.add(p50, percentile(millis, 0.5))
	into.add(p90, percentile(millis, 0.9))
	into.add(p99, percentile(millis, 0.99))
	return failed
}

// percentile returns the lowest of the values that at least the share p of them do not exceed.
func percentile(values []float64, p float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	return slices.Sorted(slices.Values(values))[int(math.Ceil(p*float64(len(values))))-1]
}
