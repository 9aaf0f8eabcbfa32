package process

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

var kubernetesTests = flag.String("process.kubernetes", "",
	"the tests of tools/kubernetes as a program, which make test-kubernetes-faults builds")

// TestKubernetesNoticesNoLostLeader runs the storage tests of Kubernetes, and those of clientv3's
// mutex, election and transactional memory, while the keyspace's leader is killed, paused and cut
// off, again and again. They take every error for a failure. So they speak to the third node, which
// is spared: it has to hide all of that, and to carry out each write exactly once.
func TestKubernetesNoticesNoLostLeader(t *testing.T) {
	if *kubernetesTests == "" {
		t.Skip("make test-kubernetes-faults runs this")
	}
	c, net := startApart(t, 3, "--etcd", "0.0.0.0:2379")
	seed := *partitionSeed
	if seed == 0 {
		seed = rand.Uint64()
	}
	t.Logf("-process.seed=%d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	c.soon("etcd", "create", "default")
	var spaces []struct{ Range uint64 }
	if err := json.Unmarshal([]byte(c.wantCode(0, "etcd", "ls", "-o", "json")), &spaces); err != nil {
		t.Fatal(err)
	}

	line := append(within(net.hub()), *kubernetesTests, "-test.v", "-endpoint", net.address(3, "2379", ":"))
	tests := exec.CommandContext(t.Context(), line[0], line[1:]...)
	var out strings.Builder
	tests.Stdout, tests.Stderr = &out, &out
	if err := tests.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- tests.Wait() }()
	count := map[string]int{}
	for turn := 0; len(ended) == 0; turn++ {
		i := 1 + random.IntN(2)
		c.soon("ranges", "transfer", fmt.Sprint("r", spaces[0].Range), fmt.Sprint("n", i),
			"--interval", "20ms", "--endpoints", c.nodes[2].listen)
		p := c.nodes[i-1]
		f := []fault{
			{name: "killed", do: p.kill, undo: p.start},
			{
				name: "stopped",
				do:   func() { p.signal(syscall.SIGSTOP) }, undo: func() { p.signal(syscall.SIGCONT) },
			},
			{name: "cut off", do: func() { net.cutOff(i) }, undo: func() { net.joinAgain(i) }},
		}[turn%3]
		time.Sleep(time.Duration(random.IntN(300)) * time.Millisecond)
		f.do()
		time.Sleep(time.Duration(200+random.IntN(1000)) * time.Millisecond)
		f.undo()
		c.healthy(time.Minute)
		count[f.name]++
	}
	if err := <-ended; err != nil {
		t.Errorf("%v:\n%s", err, &out)
	}
	t.Logf("%d tests passed, with subtests; leaders: %v", strings.Count(out.String(), "--- PASS"), count)
	if count["cut off"] < 2 {
		t.Error("the test did not happen")
	}
}
