// Package kubernetes runs the storage tests exported by Kubernetes
// (k8s.io/apiserver/pkg/storage/testing) against three Flotilla nodes, through the API server's
// storage layer and through its watch cache. "make test-kubernetes" builds the nodes.
package kubernetes

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/grpclog"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/klog/v2"
)

const nodes = 3

var (
	program   = flag.String("node", "../../bin/flotilla-node", "path to the flotilla-node binary")
	given     = flag.String("endpoint", "", "etcd endpoints to test instead, separated by commas")
	endpoints []string
	started   []*node
)

func TestMain(m *testing.M) {
	flag.Parse()
	klog.LogToStderr(false)
	klog.SetOutput(io.Discard)
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, io.Discard))
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	utilruntime.Must(example.AddToScheme(scheme))
	utilruntime.Must(examplev1.AddToScheme(scheme))
	code, err := run(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 2
	}
	os.Exit(code)
}

var pods = schema.GroupResource{Resource: "pods"}

func run(m *testing.M) (code int, err error) {
	if *given != "" {
		endpoints = strings.Split(*given, ",")
		return m.Run(), nil
	}
	dir, err := os.MkdirTemp("", "flotilla-kubernetes-")
	if err != nil {
		return 0, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	addresses, err := free(3 * nodes)
	if err != nil {
		return 0, err
	}
	for i := range nodes {
		at := addresses[3*i:]
		args := []string{
			"start", "--data", filepath.Join(dir, fmt.Sprint(i)), "--listen", at[0], "--http", at[1],
			"--etcd", at[2],
		}
		if i == 0 {
			args = append(args, "--force-init")
		} else {
			args = append(args, "--join", addresses[0])
		}
		n := &node{args: args}
		if err := n.start(); err != nil {
			return 0, err
		}
		defer n.kill()
		started = append(started, n)
		endpoints = append(endpoints, at[2])
	}
	if err := answer(); err != nil {
		return 0, fmt.Errorf("the nodes do not respond: %w", err)
	}
	return m.Run(), nil
}

// node is one flotilla-node process.
type node struct {
	args []string
	cmd  *exec.Cmd
}

func (n *node) start() error {
	cmd := exec.Command(*program, n.args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start a node (run make build first): %w", err)
	}
	n.cmd = cmd
	return nil
}

func (n *node) kill() {
	_ = n.cmd.Process.Kill()
	_ = n.cmd.Wait()
}

// free returns unused addresses. They are below the ephemeral port range, so a restarted node finds
// its ports free, and below the ports that other tests use.
func free(n int) (list []string, err error) {
	const first, last = 8000, 11000
	for port := first + rand.IntN(last-first-100); port < last && len(list) < n; port++ {
		if l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
			list = append(list, l.Addr().String())
			_ = l.Close()
		}
	}
	if len(list) < n {
		return nil, fmt.Errorf("too few ports are free below %d", last)
	}
	return list, nil
}

func answer() (err error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for ctx.Err() == nil {
		once, done := context.WithTimeout(ctx, time.Second)
		_, err = client.Get(once, "first")
		done()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
		case <-time.After(100 * time.Millisecond):
		}
	}
	return errors.Join(ctx.Err(), err)
}
