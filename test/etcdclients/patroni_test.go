//go:build clients

package etcdclients

import (
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// leaderTTL is the shortest TTL that Patroni accepts for its leader key.
const leaderTTL = 20 * time.Second

const patroniConfig = `
scope: test
name: %[1]s
restapi: {listen: "%[2]s", connect_address: "%[2]s"}
etcd3: {hosts: "%[4]s"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 6, synchronous_mode: true}
  initdb: [no-sync, {auth: trust}]
postgresql:
  listen: "%[3]s"
  connect_address: "%[3]s"
  data_dir: %[5]s/data
  pgpass: %[5]s/pgpass
  bin_dir: %[6]s
  parameters: {unix_socket_directories: %[5]s, shared_buffers: 16MB}
  authentication: {superuser: {username: postgres}, replication: {username: replicator, password: test}}
watchdog: {mode: "off"}
`

// A database is a PostgreSQL server managed by Patroni.
type database struct {
	t                        *testing.T
	name, api, at, dir, bins string
	owner                    *syscall.Credential // nil for the current user
	patroni                  *exec.Cmd
}

func newDatabase(t *testing.T, s *store, i int) *database {
	t.Helper()
	d := &database{
		t: t, name: fmt.Sprint("pg", i), api: address(patroniPorts + 2*i), at: address(patroniPorts + 2*i + 1),
	}
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres")
	if len(found) == 0 {
		t.Fatal(`MISSING: install it with "apt-get install postgresql"`)
	}
	d.bins = filepath.Dir(found[0])
	var err error
	d.dir, err = os.MkdirTemp("", "patroni-") // other users cannot access t.TempDir
	d.must(err)
	t.Cleanup(func() {
		d.killPostgres()
		_ = os.RemoveAll(d.dir)
	})
	if os.Geteuid() == 0 { // PostgreSQL does not run as root
		u, err := user.Lookup("postgres")
		d.must(err)
		uid, _ := strconv.Atoi(u.Uid)
		gid, _ := strconv.Atoi(u.Gid)
		d.owner = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
		d.must(os.Chown(d.dir, uid, gid))
	}
	config := fmt.Sprintf(patroniConfig, d.name, d.api, d.at, strings.Join(s.endpoints, ","), d.dir, d.bins)
	d.must(os.WriteFile(d.config(), []byte(config), 0o644))
	d.start()
	return d
}

func (d *database) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

func (d *database) config() string { return filepath.Join(d.dir, "patroni.yml") }

func (d *database) start() {
	cmd := exec.Command("patroni", d.config())
	cmd.Dir, cmd.SysProcAttr = d.dir, &syscall.SysProcAttr{Credential: d.owner}
	d.patroni = start(d.t, cmd, syscall.SIGTERM)
}

// killPostgres kills the server without notifying its replicas.
func (d *database) killPostgres() {
	cmd := exec.Command(d.bins+"/pg_ctl", "stop", "--mode", "immediate", "--pgdata", d.dir+"/data")
	cmd.Dir, cmd.SysProcAttr = d.dir, &syscall.SysProcAttr{Credential: d.owner}
	_ = cmd.Run() // it may not be running
}

func (d *database) sql(statement string) string {
	d.t.Helper()
	out, err := exec.Command(d.bins+"/psql", "-XAtc", statement, "postgres://postgres@"+d.at).CombinedOutput()
	if err != nil {
		d.t.Fatalf("%s at %s: %v: %s", statement, d.name, err, out)
	}
	return strings.TrimSpace(string(out))
}

func (d *database) await(role string) {
	d.t.Helper()
	began := time.Now()
	await(d.t, d.name+" is "+role, func() bool { return ok(d.api, "/"+role) })
	d.t.Logf("%s is %s after %.1f s", d.name, role, time.Since(began).Seconds())
}

// Patroni uses the JSON API, and holds its leader key with a lease.
func TestPatroni(t *testing.T) {
	need(t, "apt-get install patroni python3-etcd", "patroni", "--version")
	t.Run("etcd", func(t *testing.T) { failOver(t, startEtcd(t, 0)) })
	t.Run("Flotilla", func(t *testing.T) { failOver(t, startFlotillaAt(t, restoredBase)) })
}

func failOver(t *testing.T, s *store) {
	first := newDatabase(t, s, 0)
	first.await("primary")
	t.Log("PostgreSQL", first.sql("show server_version"))
	second := newDatabase(t, s, 1)
	second.await("synchronous")
	first.sql("create table t (n int); insert into t values (1)")

	// Kill each node in turn, so that both the leader and the nodes that Patroni uses are hit. The
	// last node is killed after this loop.
	for i := range len(s.processes) - 1 {
		s.kill(i)
		stays(t, first, second, leaderTTL+5*time.Second)
		s.restart(t, i)
	}

	// The lease must expire even while a node is down.
	if last := len(s.processes) - 1; last > 0 {
		s.kill(last)
	}
	first.must(first.patroni.Process.Kill())
	first.killPostgres()
	second.await("primary")
	await(t, "the new primary accepts writes", func() bool { return second.sql("select pg_is_in_recovery()") == "f" })
	second.sql("insert into t values (2)")

	first.start()
	first.await("synchronous")
	out, err := exec.Command("patronictl", "-c", first.config(), "switchover", "--force",
		"--candidate", first.name).CombinedOutput()
	if err != nil {
		t.Fatalf("switchover: %v\n%s", err, out)
	}
	first.await("primary")
	second.await("replica")
	if sum := first.sql("select sum(n) from t"); sum != "3" {
		t.Errorf("the rows add up to %s", sum)
	}
}

// stays checks that the primary is neither replaced nor demoted within d.
func stays(t *testing.T, primary, replica *database, d time.Duration) {
	t.Helper()
	end := time.Now().Add(d)
	await(t, "the observation period ends", func() bool {
		if !ok(primary.api, "/primary") || ok(replica.api, "/primary") {
			t.Fatal("the primary was demoted after a node failed")
		}
		return time.Now().After(end)
	})
	primary.sql("insert into t values (0)")
}
