//go:build clients

package etcdclients

import (
	"encoding/json"
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

var updateRate = flag.Int("update-rate", 1000, "object updates per second in the control plane test")

const (
	// quietTime is the length of a fault-free phase. recoveryTime is how long after a fault ends
	// its results are still attributed to that fault.
	quietTime    = 5 * time.Second
	recoveryTime = 8 * time.Second
	downTime     = 5 * time.Second
	// cutOffTime is longer than the 15 s for which the controller manager holds its lease.
	cutOffTime = 20 * time.Second
	// firstGroup is the Unix group ID of the first member. The firewall uses a member's group ID to
	// identify its packets.
	firstGroup = 4300
)

// The phases of the control plane test.
const (
	quiet   = "no fault"
	killed  = "killed"
	stopped = "stopped"
	cutOff  = "cut off"
)

// A real API server and controller manager run on three members, under a steady stream of updates.
// The API server spreads its calls and watches over all members, so each fault hits each member in
// turn. etcd's results are printed for comparison; only Flotilla's are checked.
func TestControlPlaneUnderFaults(t *testing.T) {
	need(t, "a release of Kubernetes, with its servers in PATH", "kube-controller-manager", "--version")
	need(t, "apt-get install nftables", "nft", "--version")
	if all, err := net.Interfaces(); err != nil || len(up(all)) != 1 {
		t.Fatalf("the test changes the firewall: run it with make test-control-plane (%v)", err)
	}
	t.Run("etcd", func(t *testing.T) { runControlPlane(t, startMembers(t, etcdMember)) })
	t.Run("flotilla", func(t *testing.T) {
		results, leads := runControlPlane(t, startMembers(t, flotillaMember))
		if !leads {
			t.Error("the controller manager lost its leader election")
		}
		for phase, r := range results {
			if r.lost > 0 || r.acked == 0 {
				t.Errorf("%s: %d of %d updates never reached the watcher", phase, r.lost, r.acked)
			}
			if phase != cutOff && r.relists > 0 {
				t.Errorf("%s: the watcher had to list again %d times", phase, r.relists)
			}
			if (phase == quiet || phase == stopped) && r.failed > 0 {
				t.Errorf("%s: %d calls failed, the last with: %v", phase, r.failed, r.lastError)
			}
		}
	})
}

func up(all []net.Interface) (found []net.Interface) {
	for _, i := range all {
		if i.Flags&net.FlagUp != 0 {
			found = append(found, i)
		}
	}
	return found
}

// runControlPlane returns the results by phase, and whether the controller manager kept leading.
func runControlPlane(t *testing.T, s *store) (map[string]*phaseResult, bool) {
	t.Setenv("GOGC", "800") // reduces Kubernetes's GC load, which would otherwise starve the members of CPU
	a := startAPIServer(t, s, "--etcd-compaction-interval=1m", "--enable-priority-and-fairness=false")
	leads := startControllerManager(t, a)
	load := startUpdates(t, a, *updateRate)
	pause := func(phase string, d time.Duration) {
		load.enter(phase)
		<-time.After(d)
	}
	pause(quiet, quietTime)
	for _, fault := range []string{killed, stopped, cutOff} {
		for i := range s.processes {
			load.enter(fault)
			switch fault {
			case killed:
				s.kill(i)
			case stopped:
				_ = s.processes[i].Process.Signal(syscall.SIGTERM)
				_ = s.processes[i].Wait()
			}
			if fault == cutOff {
				firewall(t, isolation(i))
				pause(fault, cutOffTime)
				firewall(t, "delete table inet cut")
				await(t, "the member is healthy again", func() bool { return ok(s.endpoints[i], "/health") })
			} else {
				pause(fault, downTime)
				s.restart(t, i)
			}
			pause(fault, recoveryTime)
			pause(quiet, quietTime)
		}
	}
	results, kept := load.finish(), leads()
	for _, phase := range []string{quiet, killed, stopped, cutOff} {
		t.Logf("%-8s  %v", phase, results[phase])
	}
	t.Logf("the controller manager kept its lease: %v", kept)
	return results, kept
}

// Each member has three consecutive ports: peer, HTTP and client.
func peerPort(i int) int { return nodePorts + 3*i }

func flotillaMember(t *testing.T, i int) *exec.Cmd {
	how := "--join=" + address(peerPort(0))
	if i == 0 {
		how = "--force-init"
	}
	return exec.Command(built(t, "flotilla-node"), "start", how, "--data", t.TempDir(),
		"--listen", address(peerPort(i)), "--http", address(peerPort(i)+1), "--etcd", address(peerPort(i)+2))
}

func etcdMember(t *testing.T, i int) *exec.Cmd {
	var members []string
	for m := range 3 {
		members = append(members, fmt.Sprintf("n%d=http://%s", m, address(peerPort(m))))
	}
	peer, clients := "http://"+address(peerPort(i)), "http://"+address(peerPort(i)+2)
	return exec.Command(built(t, "etcd"), "--data-dir", t.TempDir(), "--name", fmt.Sprint("n", i),
		"--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peer,
		"--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(members, ","))
}

// startMembers starts three members, each with its own group ID.
func startMembers(t *testing.T, member func(*testing.T, int) *exec.Cmd) *store {
	s := &store{}
	for i := range 3 {
		cmd := member(t, i)
		cmd.Env = os.Environ() // preserved across restarts
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Gid: uint32(firstGroup + i)}}
		s.processes = append(s.processes, start(t, cmd, syscall.SIGKILL))
		s.endpoints = append(s.endpoints, address(peerPort(i)+2))
	}
	for _, at := range s.endpoints {
		await(t, "a member is healthy", func() bool { return ok(at, "/health") })
	}
	return s
}

// isolation returns firewall rules that separate a member from its peers, but not from clients.
func isolation(i int) string {
	port := func(i int) int { return *basePort + peerPort(i%3) }
	return fmt.Sprintf(`table inet cut {
  chain out { type filter hook output priority 0;
    meta skgid %d meta l4proto { tcp, udp } th dport { %d, %d } meta mark set 1
  }
  chain in { type filter hook input priority 0;
    meta mark 1 drop
    meta l4proto { tcp, udp } th dport %[4]d drop
    meta l4proto { tcp, udp } th sport %[4]d drop
  }
}`, firstGroup+i, port(i+1), port(i+2), port(i))
}

func firewall(t *testing.T, rules string) {
	t.Helper()
	cmd := exec.Command("nft", "-f", "-")
	cmd.Stdin = strings.NewReader(rules + "\n")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("nft: %v\n%s", err, out)
	}
}

// startControllerManager starts a controller manager and waits until it is the leader. The returned
// function reports whether it is still renewing its lease; a controller manager exits if it loses
// leadership.
func startControllerManager(t *testing.T, a *apiServer, flags ...string) (leads func() bool) {
	config := filepath.Join(t.TempDir(), "kubeconfig")
	err := os.WriteFile(config, fmt.Appendf(nil, `{"apiVersion": "v1", "kind": "Config",
  "clusters": [{"name": "c", "cluster": {"server": "https://%s", "insecure-skip-tls-verify": true}}],
  "users": [{"name": "u", "user": {"token": %q}}],
  "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}], "current-context": "x"}`,
		address(apiServerPort), apiToken), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	flags = append(flags, "--kubeconfig", config, "--secure-port=0")
	start(t, exec.Command("kube-controller-manager", flags...), syscall.SIGKILL)
	renewed := func() string {
		body, err := a.open("GET",
			"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager", nil)
		if err != nil {
			return ""
		}
		defer func() { _ = body.Close() }()
		var lease struct{ Spec struct{ RenewTime string } }
		_ = json.NewDecoder(body).Decode(&lease)
		return lease.Spec.RenewTime
	}
	await(t, "the controller manager leads", func() bool { return renewed() != "" })
	return func() bool {
		before := renewed()
		<-time.After(quietTime) // it renews every two seconds
		return renewed() > before
	}
}
