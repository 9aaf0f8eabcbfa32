//go:build clients

package etcdclients

import (
	"crypto/sha256"
	"errors"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/authmatrix"
)

var storeOutcomes = flag.Bool("update", false, "store etcd's outcomes in package authmatrix")

func TestPermissionMatrix(t *testing.T) {
	for name, useJSON := range map[string]bool{"gRPC": false, "JSON": true} {
		t.Run(name, func(t *testing.T) {
			compare(t, 0, nil, func(endpoint string) string {
				result := authmatrix.Run(t, endpoint, useJSON)
				if endpoint == address(etcdPorts) && !useJSON {
					checkStoredOutcomes(t, result.Outcomes)
				}
				return result.Transcript
			})
		})
	}
}

func checkStoredOutcomes(t *testing.T, outcomes string) {
	t.Helper()
	if *storeOutcomes {
		if err := os.WriteFile("../authmatrix/testdata/etcd.txt", []byte(outcomes), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if outcomes != authmatrix.EtcdOutcomes {
		t.Error("etcd's outcomes differ from the stored ones: run this test with -update")
	}
}

// A snapshot from etcd is imported and exported again, and a new etcd starts from the result.
func TestSnapshotsCarryUsersBothWays(t *testing.T) {
	dir := t.TempDir()
	ctl := func(s *store, succeeds bool, command string) {
		t.Helper()
		args := append([]string{"--endpoints", s.endpoint()}, strings.Fields(command)...)
		cmd := exec.Command(built(t, "etcdctl-3.7"), args...)
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); (err == nil) != succeeds {
			t.Fatalf("%s: %v\n%s", command, err, out)
		}
	}
	enforces := func(s *store) {
		t.Helper()
		ctl(s, true, "--user ann:word put a/1 x")
		ctl(s, false, "--user ann:word put b x")
		ctl(s, false, "get a/1")
	}
	source := startEtcd(t, 0)
	for _, command := range []string{
		"user add ann:word", "role add a", "role grant-permission a readwrite a/ --prefix",
		"user grant-role ann a", "user add root:word", "auth enable", "--user root:word snapshot save in.db",
	} {
		ctl(source, true, command)
	}
	source.kill(0)
	ours := startFlotilla(t)
	runFlotilla(t, "etcd", "import", "default", filepath.Join(dir, "in.db"))
	enforces(ours)
	ctl(ours, true, "--user root:word snapshot save out.db")

	data, err := os.ReadFile(filepath.Join(dir, "out.db"))
	cmd := source.processes[0]
	cmd.Args[slices.Index(cmd.Args, "--data-dir")+1] = filepath.Join(dir, "restored")
	snap := filepath.Join(dir, "restored", "member", "snap")
	if err = errors.Join(err, os.MkdirAll(snap, 0o700)); err == nil {
		err = os.WriteFile(filepath.Join(snap, "db"), data[:len(data)-sha256.Size], 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	source.restart(t, 0)
	enforces(source)
}
