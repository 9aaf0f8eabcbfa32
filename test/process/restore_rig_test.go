package process

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
)

// restoreRig is a one-node cluster whose commands use the encrypted backup in dir.
type restoreRig struct {
	*cluster
	t     *testing.T
	dir   string
	certs string // "" without TLS
	admin *client.Client
}

// startRestoreRig starts a cluster. With users, it has a CA of its own, and commands run as the
// first user.
func startRestoreRig(t *testing.T, dir string, users ...string) *restoreRig {
	t.Helper()
	r := &restoreRig{cluster: newCluster(t, 1, "--locality", "region=eu"), t: t, dir: dir}
	r.Wrapper = []string{"env", "FLOTILLA_BACKUP=" + filepath.Join(dir, "backup"),
		"FLOTILLA_BACKUP_KEY=" + filepath.Join(dir, "key")}
	if len(users) > 0 {
		r.certs = filepath.Join(t.TempDir(), "certs")
		r.Nodes[0].Flags = append(r.Nodes[0].Flags, "--certs", r.certs)
		r.Wrapper = append(r.Wrapper, "FLOTILLA_CERTS="+r.certs, "FLOTILLA_USER=root")
		r.ok("cert create-ca")
		r.ok("cert node 127.0.0.1")
		if users[0] != "root" {
			r.ok("cert client root")
		}
		for _, user := range users {
			r.ok("cert client " + user)
		}
	}
	r.StartAll()
	if len(users) > 0 && users[0] != "root" {
		r.ok("access grant " + users[0] + " admin --all")
		r.Wrapper = append(r.Wrapper, "FLOTILLA_USER="+users[0])
		r.ok("access remove root")
	}
	if len(users) > 0 {
		r.admin = r.connect(client.WithCertificate(r.certs, users[0]))
	} else {
		r.admin = r.connect()
	}
	return r
}

func (r *restoreRig) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *restoreRig) connect(opts ...client.Option) *client.Client {
	r.t.Helper()
	c, err := client.Open(r.t.Context(), r.Endpoints(), opts...)
	r.check(err)
	r.t.Cleanup(func() { _ = c.Close() })
	return c
}

// expect runs a command, and checks its exit code and that its output has all the texts.
func (r *restoreRig) expect(code int, line string, texts ...string) result {
	r.t.Helper()
	got := r.Flotilla(strings.Fields(line)...)
	if got.Code != code {
		r.t.Fatalf("%s: exit code %d, want %d:\n%s%s", line, got.Code, code, got.Stdout, got.Stderr)
	}
	for _, text := range texts {
		if !strings.Contains(got.Stdout+got.Stderr, text) {
			r.t.Errorf("%s: the output lacks %q:\n%s%s", line, text, got.Stdout, got.Stderr)
		}
	}
	return got
}

func (r *restoreRig) ok(line string, texts ...string) result {
	r.t.Helper()
	return r.expect(0, line, texts...)
}

// restored is part of the JSON output of flotilla restore.
type restored struct {
	Version                     client.Version `json:"version,string"`
	Undo                        client.Version `json:"undo_version,string"`
	Resumed                     bool
	Written, Unchanged, Deleted int
	KeyspacesRemoved            []string `json:"keyspaces_removed"`
}

func (r *restoreRig) restore(flags string) (out restored) {
	r.t.Helper()
	r.check(json.Unmarshal([]byte(r.ok("restore -o json "+flags).Stdout), &out))
	return out
}

func (r *restoreRig) put(key, value string) client.Version {
	r.t.Helper()
	v, err := r.admin.Put(r.t.Context(), []byte(key), []byte(value))
	r.check(err)
	return v
}

func (r *restoreRig) version(key string) client.Version {
	r.t.Helper()
	got, err := r.admin.Get(r.t.Context(), []byte(key))
	r.check(err)
	return got.Version
}

// holds checks the keys with a prefix, written as "key=value key=value".
func (r *restoreRig) holds(prefix, want string) {
	r.t.Helper()
	var all []string
	for kv, err := range r.admin.Scan(r.t.Context(), []byte(prefix), []byte(prefix+"\xff")) {
		r.check(err)
		all = append(all, fmt.Sprintf("%s=%s", kv.Key, kv.Value))
	}
	if got := strings.Join(all, " "); got != want {
		r.t.Errorf("the cluster holds %q, want %q", got, want)
	}
}

func (r *restoreRig) sessions() (all []client.SessionInfo) {
	r.t.Helper()
	for s, err := range r.admin.Sessions(r.t.Context()) {
		r.check(err)
		all = append(all, s)
	}
	return all
}

// startAgent creates the backup and keeps it running.
func (r *restoreRig) startAgent() {
	r.t.Helper()
	r.ok("backup init")
	r.ok("backup run --once") // so that the next write is restorable
	r.runAgent()
}

// runAgent continues the backup until the test ends.
func (r *restoreRig) runAgent() {
	agent := &process{
		T: r.t, Executable: r.Binary("flotilla"), Wrapper: r.Wrapper,
		LogPath: filepath.Join(r.dir, "agent.log"),
		Flags:   []string{"backup", "run", "--endpoints", r.Nodes[0].Listen},
	}
	agent.Start()
	r.t.Cleanup(func() {
		if agent.Kill(); r.t.Failed() {
			agent.ShowLog()
		}
	})
}

// awaitBackup waits until a version is restorable.
func (r *restoreRig) awaitBackup(v client.Version) {
	r.t.Helper()
	r.poll("the backup", func() error {
		if got := r.Flotilla("restore", "--at", fmt.Sprint(uint64(v)), "--out", os.DevNull); got.Code != 0 {
			return fmt.Errorf("%s", got.Stderr)
		}
		return nil
	})
}

func (r *restoreRig) openBackup() *format.Backup {
	r.t.Helper()
	store, err := target.OpenDir(filepath.Join(r.dir, "backup"))
	r.check(err)
	key, err := agekey.Load(filepath.Join(r.dir, "key"))
	r.check(err)
	b, err := format.Open(r.t.Context(), store, key)
	r.check(err)
	return b
}
