package process

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// The test waits between the page's blocks, where its text tells the reader to.
func TestTheStandbyPage(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	b.must(os.RemoveAll(b.backup))
	a.backUp()
	dir := t.TempDir()
	env := append(slices.Clone(a.env), "HOME="+dir, "XDG_CONFIG_HOME="+dir, "BACKUP_A="+a.backup, "BACKUP_B="+b.backup,
		"PATH="+filepath.Dir(a.Binary("flotilla"))+":"+os.Getenv("PATH"))
	run := func(line string) {
		line, background := strings.CutSuffix(strings.TrimSpace(line), " &")
		p := &process{
			T: t, Executable: "bash", Env: env, LogPath: filepath.Join(t.TempDir(), "log"),
			Flags: []string{"-o", "pipefail", "-c", `cd "$HOME" && exec ` + line},
		}
		p.Start()
		t.Cleanup(p.Kill)
		switch {
		case !background:
			if err := p.Cmd.Wait(); err != nil {
				t.Fatalf("%s: %v\n%s", line, err, textOf(t, p.LogPath))
			}
		case strings.Contains(line, "standby run"):
			p.AwaitLog("following the backup", wait.Timeout)
		default:
			b.agent = p
			b.backUp()
			a.awaitOutput("mode", "no client has written")
		}
	}
	for name, s := range map[string]*pairedSite{"site-a": a, "site-b": b} {
		run("flotilla context add " + name + ` --certs "$FLOTILLA_CERTS" --endpoints ` + s.Endpoints()[0])
	}
	for _, block := range strings.Split(textOf(t, "../../docs/operate/standby.md"), "```sh\n")[1:] {
		block, _, _ = strings.Cut(block, "```")
		for line := range strings.Lines(block) {
			run(line)
		}
	}
	if a.touch(); !b.mode().Demoted || a.Flotilla("kv", "get", "drill").Code == 0 {
		t.Errorf("site B is %s, or the drill's key has survived", b.mode().Summary)
	}
}
