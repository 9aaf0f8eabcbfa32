package browser

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
)

func TestConsoleUsesTheCallersPermissions(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "certs")
	c := &testcluster.Cluster{T: t, Bin: *binaries}
	run := func(lines []string, flags ...string) {
		for _, line := range lines {
			if r := c.Flotilla(append(strings.Fields(line), flags...)...); r.Code != 0 {
				t.Fatalf("%s: %s", line, r.Stderr)
			}
		}
	}
	ports := testport.Draw(t, 2)
	api := ports[0]
	node := c.Add("--certs", dir, "--api", api, "--etcd", ports[1])
	run([]string{"cert create-ca", "cert node 127.0.0.1", "cert client root", "cert client ann"}, "--certs", dir)
	c.KillOnCleanup()
	node.Start()
	run([]string{"health --wait 60s", "access grant ann read,write app/", "quota set app/ 1MiB",
		"quota set secret/ 1MiB", "access grant ann read shared/",
		"put shared/motd hello", "put secret/plan hidden", "etcd create orders", "etcd create secret",
		"access grant ann read,write --keyspace orders", "ranges split --at secret/7"},
		"--certs", dir, "--user", "root")

	root := openTab(t, startConsole(t, c, "--certs", dir, "--user", "root"))
	root.waitText(".verdict", "1 of 1 node live")
	root.waitText("td", "secret/7")

	ann := openTab(t, startConsole(t, c, "--certs", dir, "--user", "ann"))
	ann.waitText(".verdict.ok", "Within quota")
	ann.waitText("tr.linked", "app/")
	ann.waitFor("!" + find("nav.pages a", "Nodes"))
	ann.screenshot("member-overview")
	for _, path := range []string{
		"/overview", "/nodes", "/nodes/1", "/ranges", "/ranges/2", "/events", "/keys", "/activity/hot",
		"/activity/slow", "/activity/clients", "/activity/usage", "/activity/locks",
	} {
		ann.visit(path)
		ann.waitText(".health", "Connected")
		ann.waitFor("document.querySelector('.card') && !document.querySelector('.loading')")
		ann.waitFor(`!document.querySelector('.error, main a[href^="/nodes"], main a[href^="/ranges"]')`)
		var text string
		if ann.eval("document.body.textContent", &text); strings.Contains(text, "secret") {
			t.Errorf("%s shows a key that ann may not read: %s", path, text)
		}
		ann.screenshot("member-page" + strings.ReplaceAll(path, "/", "-"))
	}
	t.Setenv("FLOTILLA_CERTS", dir)
	t.Setenv("FLOTILLA_USER", "ann")
	writer := c.Open()
	checkAMembersKeys(ann, writer)

	t.Run("a connection for each request", func(t *testing.T) {
		putWithNewConnections(t, dir, "ann", "https://"+api+"/v1/keys/secret/x")
		b := openTab(t, startConsole(t, c, "--certs", dir, "--user", "ann"))
		b.waitText(".verdict.warn", "of your requests fail")
		b.waitFor(find(".stat", "Requests") + ".querySelector('.stat-value').textContent !== '0/s'")
		b.waitFor("!" + find(".notice", "only open connections"))
		b.screenshot("member-overview-failing")
		b.click(".finding a", "Details")
		b.waitText(`[data-key="list-users"] th`, "Errors")
		b.screenshot("member-clients-failing")
	})
	ann.run(bringToFront())

	// Ann fills her prefix, and goes on writing.
	ctx, stop := context.WithCancel(t.Context())
	var writing sync.WaitGroup
	defer writing.Wait()
	defer stop()
	writing.Go(func() {
		tick := time.Tick(50 * time.Millisecond)
		for i := 0; ctx.Err() == nil; i++ {
			_, _ = writer.Put(ctx, fmt.Appendf(nil, "app/%d", i), make([]byte, 32<<10)) // refused once full
			<-tick
		}
	})
	ann.visit("/")
	ann.waitText(".verdict.bad h2", "Quota reached")
	ann.waitText(".verdict", `"app/" refuses new data`)
	ann.waitText(".verdict", "of your requests fail")
	ann.waitText(".health", "2 warnings")
	ann.screenshot("member-overview-full")

	root.run(bringToFront())
	root.visit("/")
	root.waitText(".verdict.warn", `"app/" refuses new data`)
	root.waitText(".verdict.warn", "of requests")
	root.waitText(".health:has(.dot.warn)", "warnings")
	root.screenshot("overview-full-prefix")
}

// checkAMembersKeys uses the Keys page as ann, who may write app/ and a keyspace, and read shared/.
func checkAMembersKeys(b *tab, c *client.Client) {
	t := b.t
	session, err := c.NewSession(t.Context(), time.Minute, client.WithSessionName("worker"))
	if err == nil {
		_, err = session.Put(t.Context(), []byte("app/worker"), []byte("alive"))
	}
	if err == nil {
		_, err = recipes.NewMutex(c, []byte("app/lock")).Lock(t.Context(), session)
	}
	if err != nil {
		t.Fatal(err)
	}
	b.visit("/activity/locks")
	b.waitText(".lock", "worker")
	b.screenshot("member-lock")

	b.visit("/keys")
	b.click(".key-list a", "app/")
	b.click(".key-list a", "worker")
	b.waitText(".properties", "only an administrator can edit it")
	b.waitFor("!" + find("main button", "Edit"))
	b.screenshot("member-session-key")
	b.click("button", "New key")
	b.fill("Key", "app/note")
	b.fill("Value", "first")
	b.fill("TTL", "7d")
	b.confirmWrite("Save", "Create")
	b.waitText(".key-list tr", "noteexpires in 7 d")
	expires, _ := lifetimeOf(t, c, "app/note")
	b.click("button", "Edit")
	b.fill("Value", "second")
	b.confirmWrite("Save", "Save")
	if kept, _ := lifetimeOf(t, c, "app/note"); !kept.Equal(expires) {
		t.Errorf("an edit moved the expiry from %v to %v", expires, kept)
	}
	b.click("button", "History")
	b.waitText(".version .diff .ok", "second")
	b.screenshot("member-history")
	b.confirmWrite("Restore", "Restore")
	expectValue(t, c, "app/note", "first")

	b.visit(keyPath("shared/motd"))
	b.waitText(".key-detail .badge", "read-only")
	b.waitFor("!document.querySelector('.key-detail header button')")
	b.screenshot("member-read-only")
	b.click("button", "New key")
	b.click("main button", "Save")
	b.click("dialog button", "Create")
	b.waitText("dialog .notice.bad", `User "ann" has no permission to write`)
	b.screenshot("member-write-denied")
	b.click("dialog button", "Cancel")
	b.click("main button", "Cancel")

	b.visit(keyPath("secret/plan"))
	b.waitText(".key-detail .error", "Permission denied")
	b.waitFor("!document.body.textContent.includes('hidden')")
	b.screenshot("member-read-denied")

	b.visit("/keys?keyspace=orders&new=1&live=1")
	b.waitText(".ttl-field:has(input:disabled)", "leases")
	b.waitText(".card", "No changes yet")
	b.fill("Key", "order")
	b.fill("Value", "paid")
	b.confirmWrite("Save", "Create")
	b.waitText("pre.value", "paid")
	b.waitText(".key-changes", "paid")
	b.screenshot("member-keyspace")
}

// putWithNewConnections writes to a URL as curl would, until the test ends.
func putWithNewConnections(t *testing.T, certs, user, url string) {
	name := filepath.Join(certs, "client."+user)
	pair, err := tls.LoadX509KeyPair(name+".crt", name+".key")
	if err != nil {
		t.Fatal(err)
	}
	ca, err := os.ReadFile(filepath.Join(certs, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(ca)
	client := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	var writing sync.WaitGroup
	t.Cleanup(writing.Wait)
	writing.Go(func() {
		for tick := time.Tick(200 * time.Millisecond); t.Context().Err() == nil; <-tick {
			req, _ := http.NewRequestWithContext(t.Context(), http.MethodPut, url, strings.NewReader("v"))
			if resp, err := client.Do(req); err == nil {
				_ = resp.Body.Close()
			}
		}
	})
}

func TestAMemberIsToldWhenTheirRequestsFail(t *testing.T) {
	b := openConsole(t, "/")
	b.prepare(`{
		'/api/status': () => Response.json({error: 'denied', kind: 'denied'}, {status: 403}),
		'/api/activity/clients': () => ({clients: [],
			users: [{user: 'ann', label: 'ann', connections: 1, watches: 0, requests_per_second: 4,
				errors_per_second: 1, bytes_in_per_second: 0, bytes_out_per_second: 0}]}),
	}`)
	b.visit("/")
	b.waitText(".verdict", "25% of your requests fail")
}

func TestNodeSaysHowToOpenTheConsole(t *testing.T) {
	resp, err := http.Get("http://" + sharedCluster(t).Nodes[0].HTTP + "/")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if page, _ := io.ReadAll(resp.Body); !strings.Contains(string(page), "flotilla console") {
		t.Errorf("got %s: %s", resp.Status, page)
	}
}
