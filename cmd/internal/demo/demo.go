package demo

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// startTimeout limits Start. It normally takes a few seconds.
	startTimeout = time.Minute
	healthPoll   = 50 * time.Millisecond
)

// Demo is a running demo cluster.
type Demo struct {
	// These hold the nodes' addresses, in the order of their IDs.
	Endpoints, EtcdEndpoints, APIEndpoints []string
	// Dir is the temporary directory with the nodes' data.
	Dir string

	cluster *cluster
	lab     *lab
	cleanup []func() error // run in reverse order
}

// Start starts the nodes, loads the sample and waits until the cluster is healthy. ctx only limits
// the start. The caller must call Close, unless Start fails.
//
// Clients read credentials from the environment, so the caller must first clear the FLOTILLA_
// variables.
func Start(ctx context.Context) (*Demo, error) {
	if !supported {
		return nil, fmt.Errorf("the demo does not run on %s: use Linux (WSL 2 works) or macOS", runtime.GOOS)
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	d := &Demo{}
	err := d.startNodes(ctx)
	if err == nil {
		err = d.startWorkloads(ctx)
	}
	if err != nil {
		return nil, errors.Join(d.explain(err), d.Close())
	}
	return d, nil
}

// Close kills the nodes and removes their data.
func (d *Demo) Close() (err error) {
	for i := len(d.cleanup) - 1; i >= 0; i-- {
		err = errors.Join(err, d.cleanup[i]())
	}
	d.cleanup = nil
	return err
}

func (d *Demo) onClose(f func()) {
	d.cleanup = append(d.cleanup, func() error { f(); return nil })
}

// explain replaces an error during the start with the exit of a node, its likely cause.
func (d *Demo) explain(err error) error {
	for id := range allNodes {
		if d.cluster == nil {
			break
		}
		if p, state := d.cluster.process(id); state == stateExited {
			return fmt.Errorf("%v exited: %s", id, p.log.lastLine())
		}
	}
	return err
}

func (d *Demo) startNodes(ctx context.Context) error {
	binary, err := findNodeBinary()
	if err != nil {
		return err
	}
	dir, err := newWorkdir(tempDirs())
	if err != nil {
		return err
	}
	d.Dir, d.cleanup = dir.path, append(d.cleanup, dir.remove)
	if d.cluster, err = newCluster(binary, dir.path); err != nil {
		return err
	}
	d.onClose(d.cluster.close)
	d.Endpoints, d.EtcdEndpoints, d.APIEndpoints = d.cluster.endpoints()
	for id := range allNodes {
		if err := d.cluster.start(ctx, id); err != nil {
			return err
		}
		// A node that tries to join too early waits half a second before it tries again.
		for p, _ := d.cluster.process(id); id == 1; ctxtime.Sleep(ctx, startPoll) {
			reply, err := adminpb.NewAdminClient(p.conn).Status(ctx,
				&adminpb.StatusRequest{LocalOnly: true})
			if reply.GetReady() {
				break
			}
			if _, state := d.cluster.process(id); ctx.Err() != nil || isDown(state) {
				return errors.Join(errors.New("n1 did not become ready"), err)
			}
		}
	}
	return nil
}

func (d *Demo) startWorkloads(ctx context.Context) error {
	c, err := d.Connect(ctx, labAgent)
	if err != nil {
		return err
	}
	d.cleanup = append(d.cleanup, c.Close)
	shop, err := openSample(ctx, d.Endpoints, d.EtcdEndpoints)
	d.onClose(shop.close)
	if err != nil {
		return err
	}
	if err := shop.load(ctx); err != nil {
		return err
	}
	// Replicating two ranges and then splitting them is faster than replicating ten.
	if err := awaitHealthy(ctx, c, 2); err != nil {
		return err
	}
	g, loading := errgroup.WithContext(ctx)
	g.Go(func() error { return split(loading, c) })
	g.Go(func() error { return shop.loadEtcd(loading) })
	if err := g.Wait(); err != nil {
		return err
	}
	quota := &adminpb.SetQuotasRequest{Set: []*metapb.Quota{sampleQuota()}}
	if err := ops.SetQuotas(ctx, c, quota); err != nil {
		return fmt.Errorf("set the sample's quota: %w", err)
	}
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	var workloads sync.WaitGroup
	workloads.Go(func() { shop.run(running) })
	d.lab = newLab(running, d.cluster, c)
	d.lab.startHistory()
	d.onClose(func() { stop(); d.lab.wait(); workloads.Wait() })
	if err := awaitHealthy(ctx, c, 3+len(sampleSplits())); err != nil {
		return err
	}
	_, err = d.lab.await(ctx, "all nodes follow one leader", (*State).unanimous)
	return err
}

// Connect opens a client that the nodes list under the given name.
func (d *Demo) Connect(ctx context.Context, name string) (*client.Client, error) {
	return openClient(ctx, d.Endpoints, name)
}

func openClient(ctx context.Context, endpoints []string, name string) (*client.Client, error) {
	return client.Open(ctx, endpoints, client.WithDialOptions(grpc.WithUserAgent(name)))
}

// split splits the sample from right to left. The left half keeps its leader, so no split has to
// wait for an election.
func split(ctx context.Context, c *client.Client) error {
	for _, key := range slices.Backward(sampleSplits()) {
		request := &adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(key))}
		err := c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			_, err := a.SplitRange(ctx, request)
			return err
		})
		if err != nil {
			return fmt.Errorf("split the sample data at %q: %w", key, err)
		}
	}
	return nil
}

// awaitHealthy waits until there are enough ranges, and each has a replica on every node.
func awaitHealthy(ctx context.Context, c *client.Client, ranges int) error {
	why := "no node responds"
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, healthPoll) {
		r, err := health.Fetch(ctx, c, false)
		if err != nil {
			continue
		}
		if r.Health == health.Healthy && r.Tolerates == nodeCount/2 && r.Ranges >= uint64(ranges) {
			return nil
		}
		why = r.Headline()
	}
	return fmt.Errorf("the demo cluster did not become healthy (%s): %w", why, ctx.Err())
}
