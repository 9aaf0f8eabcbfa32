package browser

import (
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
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
	node := c.Add("--certs", dir)
	run([]string{"cert create-ca", "cert node 127.0.0.1", "cert client root", "cert client ann"}, "--certs", dir)
	c.KillOnCleanup()
	node.Start()
	run([]string{"health --wait 60s", "access grant ann read app/", "ranges split --at secret/7"},
		"--certs", dir, "--user", "root")

	root := openTab(t, startConsole(t, c, "--certs", dir, "--user", "root"))
	root.waitText(".verdict", "1 of 1 node live")
	root.waitText("td", "secret/7")

	ann := openTab(t, startConsole(t, c, "--certs", dir, "--user", "ann"))
	ann.waitText(".error", `"ann" is not a cluster administrator`)
	for _, path := range []string{"/overview", "/ranges", "/ranges/2", "/events"} {
		ann.visit(path)
		ann.waitFor("document.querySelector('h1') && !document.querySelector('.loading')")
		var text string
		if ann.eval("document.body.textContent", &text); strings.Contains(text, "secret") {
			t.Errorf("%s shows a key that ann may not read: %s", path, text)
		}
	}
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
