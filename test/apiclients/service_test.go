package apiclients

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// startHAProxy runs haproxy with the manual's settings.
func startHAProxy(t *testing.T, listen string, apis []string) {
	page, err := os.ReadFile(*source + "/docs/operate/load-balancers.md")
	check(t, err)
	_, config, _ := strings.Cut(string(page), "```haproxy\n")
	config, _, _ = strings.Cut(config, "```")
	config = strings.NewReplacer("127.0.0.1:7240", listen,
		"10.0.0.1:7241", apis[0], "10.0.0.2:7241", apis[1], "10.0.0.3:7241", apis[2]).Replace(config)
	file := filepath.Join(t.TempDir(), "config")
	check(t, os.WriteFile(file, []byte(config), 0o600))
	startProcess(t, nil, "haproxy", "-db", "-n", "200", "-f", file)
}

// bank sends transfers to the example services, which do not recognize a repeated one.
type bank struct {
	balances [6]atomic.Int64
	served   [2]atomic.Int64 // by service
}

func (b *bank) transfer(ctx context.Context, t *testing.T, service int, address string) {
	web := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 2 * time.Minute}
	for ctx.Err() == nil {
		from, to, amount := rand.N(len(b.balances)), rand.N(len(b.balances)), rand.Int64N(1e9)
		r, err := web.Post(fmt.Sprintf("http://%s/?from=%d&to=%d&amount=%d", address, from, to, amount), "", nil)
		if err != nil || r.Body.Close() != nil || r.StatusCode != http.StatusOK {
			t.Errorf("a transfer through service %d: %v, %v", service, r, err)
			return
		}
		b.balances[from].Add(-amount)
		b.balances[to].Add(amount)
		b.served[service].Add(1)
	}
}

// start sends transfers to two services until stop. progress waits until both have served more.
func (b *bank) start(t *testing.T, addresses []string) (progress, stop func()) {
	var customers sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	for i := range 4 {
		customers.Go(func() { b.transfer(ctx, t, i%2, addresses[i%2]) })
	}
	progress = func() {
		for i := range b.served {
			want := b.served[i].Load() + 10
			wait.For(t, "transfers", func() bool { return b.served[i].Load() >= want })
		}
	}
	return progress, func() {
		cancel()
		customers.Wait()
	}
}

func (b *bank) checkBalances(t *testing.T, db *client.Client) {
	for i := range b.balances {
		got, err := db.Get(t.Context(), fmt.Append(nil, "account/", i))
		if want := fmt.Sprint(b.balances[i].Load()); err != nil || string(got.Value) != want {
			t.Errorf("account %d has %s, want %s: %v", i, got.Value, want, err)
		}
	}
}

func TestTheExampleServicesSurviveFaults(t *testing.T) {
	need(t, *python)
	t.Parallel()
	c, apis := startThree(t, "account/3")
	db, addresses := c.Open(), testport.Draw(t, 3)
	began, err := db.Put(t.Context(), []byte("begin"), nil)
	check(t, err)
	startHAProxy(t, addresses[2], apis)
	env := []string{"FLOTILLA_API_ENDPOINTS=" + addresses[2], "PYTHONPATH=" + *source + "/python/examples"}
	_, port, _ := strings.Cut(addresses[1], ":")
	uvicorn := startProcess(t, env, *python, "-Bm", "uvicorn", "--no-access-log", "--port", port, "bank_asgi:app")
	uvicorn.AwaitLog("Uvicorn running", time.Minute)
	gunicorn := startProcess(t, env, *python, "-Bm", "gunicorn", "--bind", addresses[0], "--preload",
		"--workers=2", "--max-requests=25", "--timeout=120", "--config=python:bank_wsgi", "bank_wsgi:app")
	defer func() { _ = gunicorn.Stop() }() // which also stops its workers
	gunicorn.AwaitLog("Listening at", time.Minute)

	var b bank
	ctx := t.Context()
	progress, stop := b.start(t, addresses[:2])
	defer stop()
	breakEachNode(c, progress)

	// Workers of gunicorn are recycled, so uvicorn's turn comes. It then oversleeps its term.
	awaitAudit := func(byUvicorn bool) {
		wait.For(t, "an audit", func() bool {
			leader, err := recipes.NewElection(db, []byte("auditor")).Leader(ctx)
			audit, _ := db.Get(ctx, []byte("audit"))
			return err == nil && strings.HasPrefix(string(audit.Value), fmt.Sprint(leader.Term)) &&
				byUvicorn == (string(leader.Value) == strconv.Itoa(uvicorn.Cmd.Process.Pid))
		})
	}
	awaitAudit(true)
	uvicorn.Signal(syscall.SIGSTOP)
	awaitAudit(false)
	uvicorn.Signal(syscall.SIGCONT)
	uvicorn.AwaitLog("is not held", time.Minute)
	progress()
	stop()
	b.checkBalances(t, db)
	checkAudits(t, db, began)
}

// Two processes use the nodes' own addresses, so the client has to fail over by itself.
func TestTheTypeScriptServiceSurvivesFaults(t *testing.T) {
	need(t, *typescript)
	t.Parallel()
	c, apis := startThree(t, "account/3")
	db, addresses := c.Open(), testport.Draw(t, 2)
	began, err := db.Put(t.Context(), []byte("begin"), nil)
	check(t, err)
	services := map[string]*testcluster.Node{} // by process ID
	for _, address := range addresses {
		_, port, _ := strings.Cut(address, ":")
		p := startProcess(t, []string{"FLOTILLA_API_ENDPOINTS=" + strings.Join(apis, ",")},
			*jsRuntime, runtimeArgs("examples/bank.mjs", port)...)
		p.AwaitLog("listening", time.Minute)
		services[strconv.Itoa(p.Cmd.Process.Pid)] = p
	}
	var b bank
	progress, stop := b.start(t, addresses)
	defer stop()
	breakEachNode(c, progress)

	awaitAuditor := func(except *testcluster.Node) (auditor *testcluster.Node) {
		wait.For(t, "an audit", func() bool {
			leader, err := recipes.NewElection(db, []byte("auditor")).Leader(t.Context())
			audit, _ := db.Get(t.Context(), []byte("audit"))
			auditor = services[string(leader.Value)]
			return err == nil && auditor != except &&
				strings.HasPrefix(string(audit.Value), fmt.Sprint(leader.Term))
		})
		return auditor
	}
	oversleeps := awaitAuditor(nil)
	oversleeps.Signal(syscall.SIGSTOP)
	awaitAuditor(oversleeps)
	oversleeps.Signal(syscall.SIGCONT)
	oversleeps.AwaitLog("campaigning again", time.Minute)
	progress()
	stop()
	for _, p := range services {
		check(t, p.Stop())
	}
	b.checkBalances(t, db)
	checkAudits(t, db, began)
}

// checkAudits replays the election. Only its first candidate may write an audit, of a zero sum.
func checkAudits(t *testing.T, db *client.Client, after client.Version) {
	last, err := db.Get(t.Context(), []byte("audit"))
	check(t, err)
	var terms []string
	for batch, err := range db.Watch(t.Context(), []byte("audit"), []byte("b"), client.AfterVersion(after),
		func(w *core.Watch) { w.WithLocks = true }) {
		check(t, err)
		for _, e := range batch.Events {
			switch parts := strings.Split(string(e.Key), "/"); {
			case len(parts) == 1 && (len(terms) == 0 || string(e.Value) != strings.TrimLeft(terms[0], "0")+" 0"):
				t.Fatalf("the audit %q was written while the candidates were %v", e.Value, terms)
			case len(parts) == 4 && e.Deleted:
				terms = slices.DeleteFunc(terms, func(term string) bool { return term == parts[2] })
			case len(parts) == 4:
				terms = append(terms, parts[2])
			}
		}
		if batch.Version >= last.Version {
			return
		}
	}
}
