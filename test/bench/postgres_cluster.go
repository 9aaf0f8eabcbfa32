package main

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// A commit waits until the primary and one of the two standbys have synced it. The replication
// timeouts are off because of the turns.
const postgresSettings = `
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
dynamic_shared_memory_type = mmap
max_connections = 200
shared_buffers = 512MB
max_wal_size = 1GB
synchronous_commit = on
synchronous_standby_names = 'ANY 1 (*)'
wal_sender_timeout = 0
wal_receiver_timeout = 0
random_page_cost = 1.1
jit = off
`

// The values are random, so the table does not try to compress them.
const postgresSchema = `
create table kv (k bytea primary key, v bytea not null) with (fillfactor = 90);
alter table kv alter v set storage external`

// supervise runs a server until its standard input ends, which it also does if this process is
// killed. It then resumes the server's processes and shuts them down. A parent-death signal would
// leave them frozen, because each is in its own session. SIGTERM covers a server that is starting,
// and still ignores SIGQUIT.
const supervise = `"$@" &
read -r _
kill -CONT $(cat /proc/$!/task/$!/children) $!
kill -TERM $!
kill -QUIT $!
wait`

// nobody is the user and group of the servers if this process is root, which PostgreSQL refuses.
const nobody = 65534

// postgresCluster is a primary and its standbys. The zero value has no servers.
type postgresCluster struct {
	b           *bench
	bin, dir    string
	ports       []string
	supervisors []*exec.Cmd
	stdins      []io.Closer
}

// postgresBin returns the directory of PostgreSQL's binaries.
func (b *bench) postgresBin() string {
	candidates := []string{b.postgres}
	if b.postgres == "" {
		debian, _ := filepath.Glob("/usr/lib/postgresql/[1-9][0-9]/bin/postgres") // a valid pattern
		slices.Reverse(debian)
		candidates = append([]string{"postgres"}, debian...)
	}
	for _, name := range candidates {
		path, err := exec.LookPath(name)
		if err != nil {
			continue
		}
		path, err = filepath.EvalSymlinks(path)
		b.must(err)
		dir, err := filepath.Abs(filepath.Dir(path))
		b.must(err)
		for _, tool := range []string{"initdb", "pg_basebackup", "psql"} {
			if _, err := os.Stat(filepath.Join(dir, tool)); err != nil {
				b.Fatalf("%v: install PostgreSQL's client tools next to its server", err)
			}
		}
		return dir
	}
	b.Fatalf("cannot find %s: install PostgreSQL (apt-get install postgresql), or pass its server binary with -postgres", candidates[0])
	return ""
}

// postgresTool builds the load tool with the PostgreSQL driver, only once.
func (b *bench) postgresTool() string {
	dir, err := testcluster.Build("postgres driver", func(dir string) error {
		cmd := exec.CommandContext(b.ctx, "go", "build", "-ldflags=-w", "-buildvcs=false", "-o", dir)
		cmd.Dir, cmd.Env = "cmd/flotilla-loadtest/postgres", append(os.Environ(), "CGO_ENABLED=0")
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("build %s: %w\n%s", cmd.Dir, err, out)
		}
		return nil
	})
	b.must(err)
	return filepath.Join(dir, "postgres")
}

func needsPostgres(b *bench) {
	b.postgresBin()
	if _, err := os.Stat(childrenFile(os.Getpid())); err != nil {
		b.Fatalf("%v: freezing PostgreSQL needs Linux with CONFIG_PROC_CHILDREN", err)
	}
	b.postgresTool()
}

// startPostgres starts three servers with an empty table.
func (b *bench) startPostgres() *store {
	s := &store{
		b: b, records: b.records, protocol: "postgres", tool: []string{b.postgresTool()},
		Cluster: testcluster.Cluster{T: b, Bin: b.bin}, awaitsTool: true,
		endpoints: testport.Draw(b, clusterSize),
		postgres:  postgresCluster{b: b, bin: b.postgresBin(), dir: b.postgresDir()},
	}
	p := &s.postgres
	b.Cleanup(p.discard)
	for _, address := range s.endpoints {
		_, port, _ := net.SplitHostPort(address)
		p.ports = append(p.ports, port)
	}
	p.run("initdb", "--no-sync", "--locale=C", "--auth=trust", "--username=bench", "n0")
	b.must(os.WriteFile(filepath.Join(p.dir, "n0", "postgresql.auto.conf"), []byte(postgresSettings), 0o600))
	p.startServer("n0")
	p.await("select 1", "1")
	for _, name := range []string{"n1", "n2"} {
		p.run("pg_basebackup", "--checkpoint=fast", "--write-recovery-conf", "--create-slot",
			"--slot", name, "--pgdata", name)
		p.startServer(name)
	}
	p.await("select count(*) from pg_stat_replication where sync_state = 'quorum'", "2")
	p.sql(postgresSchema)
	s.name = "PostgreSQL " + strings.Fields(p.sql("show server_version"))[0]
	return s
}

// postgresDir returns a directory for the servers, beside Flotilla's if their user can reach that.
func (b *bench) postgresDir() string {
	dir, err := filepath.Abs(b.TempDir())
	b.must(err)
	if os.Getuid() != 0 {
		return dir
	}
	b.must(os.Chown(dir, nobody, nobody))
	probe := exec.Command("test", "-w", dir)
	probe.SysProcAttr = postgresAttributes()
	if probe.Run() != nil {
		dir, err = os.MkdirTemp("/var/tmp", "flotilla-bench-")
		b.must(err)
		b.must(os.Chown(dir, nobody, nobody))
		b.Logf("the user nobody cannot enter the repository, so PostgreSQL uses %s; check that it is on the same disk", dir)
	}
	return dir
}

// postgresAttributes starts a session, so that signals to this process's group spare a supervisor.
func postgresAttributes() *syscall.SysProcAttr {
	attributes := &syscall.SysProcAttr{Setsid: true}
	if os.Getuid() == 0 {
		attributes.Credential = &syscall.Credential{Uid: nobody, Gid: nobody}
	}
	return attributes
}

// command returns a command whose environment selects the primary, and no other server.
func (p *postgresCluster) command(path string, args ...string) *exec.Cmd {
	cmd := exec.Command(path, args...)
	cmd.Dir, cmd.SysProcAttr = p.dir, postgresAttributes()
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "PG") })
	cmd.Env = append(cmd.Env, "HOME="+p.dir, "LC_ALL=C", "PGHOST=127.0.0.1", "PGPORT="+p.ports[0],
		"PGUSER=bench", "PGDATABASE=postgres")
	return cmd
}

func (p *postgresCluster) try(tool string, args ...string) (string, error) {
	p.b.must(p.b.ctx.Err())
	out, err := p.command(filepath.Join(p.bin, tool), args...).CombinedOutput()
	if err != nil {
		log, _ := os.ReadFile(filepath.Join(p.dir, "log")) // missing before the first start
		return "", fmt.Errorf("%s: %w: %s%s", tool, err, out, log[max(0, len(log)-2000):])
	}
	return strings.TrimSpace(string(out)), nil
}

func (p *postgresCluster) run(tool string, args ...string) string {
	out, err := p.try(tool, args...)
	p.b.must(err)
	return out
}

func (p *postgresCluster) sql(statement string) string { return p.run("psql", "-XAtc", statement) }

// await waits until a query on the primary has the given result.
func (p *postgresCluster) await(query, want string) {
	wait.NoError(p.b, "PostgreSQL", func() error {
		got, err := p.try("psql", "-XAtc", query)
		if err == nil && got != want {
			return fmt.Errorf("%q returns %s instead of %s", query, got, want)
		}
		return err
	})
}

func (p *postgresCluster) startServer(name string) {
	log, err := os.OpenFile(filepath.Join(p.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	p.b.must(err)
	defer func() { _ = log.Close() }()
	cmd := p.command("sh", "-c", supervise, "sh",
		filepath.Join(p.bin, "postgres"), "-D", name, "-p", p.ports[len(p.supervisors)])
	cmd.Stdout, cmd.Stderr = log, log
	stdin, err := cmd.StdinPipe()
	p.b.must(err)
	p.b.must(cmd.Start())
	p.supervisors, p.stdins = append(p.supervisors, cmd), append(p.stdins, stdin)
}

// discard stops the servers, even frozen ones, and frees their disk space.
func (p *postgresCluster) discard() {
	for i, cmd := range p.supervisors {
		_ = p.stdins[i].Close()
		_ = cmd.Wait()
	}
	p.supervisors = nil
	_ = os.RemoveAll(p.dir) // does nothing for ""
}

func childrenFile(pid int) string { return fmt.Sprintf("/proc/%d/task/%[1]d/children", pid) }

// descendants lists the descendants of a process with one thread, each before its children.
func descendants(pid int) (pids []int) {
	list, _ := os.ReadFile(childrenFile(pid)) // empty if the process has exited
	for word := range strings.FieldsSeq(string(list)) {
		child, _ := strconv.Atoi(word)
		pids = append(append(pids, child), descendants(child)...)
	}
	return pids
}

func (p *postgresCluster) processes() (pids []int) {
	for _, cmd := range p.supervisors {
		pids = append(pids, descendants(cmd.Process.Pid)...)
	}
	return pids
}

// signal lists all processes first, because the list is exact only while they are frozen.
func (p *postgresCluster) signal(s syscall.Signal) {
	for _, pid := range p.processes() {
		_ = syscall.Kill(pid, s) // it may have exited
	}
}

// cpu returns the CPU time of all processes, including those that have exited. For the others it
// reads nanoseconds, because clock ticks are too coarse for so many processes.
func (p *postgresCluster) cpu() (total time.Duration) {
	// Field numbers and the clock tick are those of proc_pid_stat(5).
	const childUserTicks, childSystemTicks, tick = 16, 17, 10 * time.Millisecond
	field := func(pid int, file string, number int) time.Duration {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file))
		fields := strings.Fields(string(text))
		if len(fields) < number { // the process has exited
			return 0
		}
		value, _ := strconv.ParseInt(fields[number-1], 10, 64)
		return time.Duration(value)
	}
	for _, pid := range p.processes() {
		total += field(pid, "schedstat", 1) +
			(field(pid, "stat", childUserTicks)+field(pid, "stat", childSystemTicks))*tick
	}
	return total
}
