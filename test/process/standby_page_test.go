package process

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// standbyPage follows docs/operate/standby.md as the user root, and waits where its text says to.
// It stands in for systemd, whose services run as the user backup.
type standbyPage struct {
	t            *testing.T
	a, b         *pairedSite
	env          []string
	serviceCerts string
	last         *process // of the shell
}

func TestTheStandbyPage(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	b.must(os.RemoveAll(b.backup))
	a.wantCode(0, "access", "grant", "bob", "read", "touch")
	a.wantCode(0, "access", "grant", "backup", "admin", "--all")
	bob := a.user("bob")
	a.backUp()
	dir := t.TempDir()
	p := &standbyPage{t: t, a: a, b: b, serviceCerts: a.user("backup")}
	p.env = append(slices.Clone(a.env), "HOME="+dir, "XDG_CONFIG_HOME="+dir, "BACKUP_A="+a.backup,
		"BACKUP_B="+b.backup, "PATH="+filepath.Dir(a.Binary("flotilla"))+":"+os.Getenv("PATH"))
	for name, s := range map[string]*pairedSite{"site-a": a, "site-b": b} {
		p.run("flotilla context add " + name + ` --certs "$FLOTILLA_CERTS" --endpoints ` + s.Endpoints()[0])
	}
	inBlock := false
	for line := range strings.Lines(textOf(t, "../../docs/operate/standby.md")) {
		switch line = strings.TrimSpace(line); {
		case strings.HasPrefix(line, "```"):
			inBlock = line == "```sh"
		case inBlock:
			p.run(line)
		case line == "## The primary is lost":
			a.agent.Kill()
			a.wantCode(0, "kv", "put", "unsaved", "1")
			a.Nodes[0].Kill()
		case line == "### If site A returns":
			b.wantCode(0, "kv", "put", "promoted", "1")
			b.wantCode(0, "kv", "get", "touch", "--certs", bob)
			b.wantRefusal("bob", "kv", "get", "promoted", "--certs", bob)
			a.Nodes[0].Start()
			a.eventually("mode")
		}
	}
	b.awaitVersion(a.touch())
	for key, want := range map[string]bool{"drill": false, "unsaved": false, "promoted": true} {
		if r := a.Flotilla("kv", "get", key); (r.Code == 0) != want {
			t.Errorf("reading %s after the failback: %+v", key, r)
		}
	}
}

func (p *standbyPage) run(line string) {
	words := strings.Fields(line)
	switch {
	case words[0] == "kubectl":
		_, err := os.Stat("../../" + words[slices.Index(words, "-f")+1])
		p.a.must(err)
	case words[0] == "systemctl":
		p.systemctl(map[string]*pairedSite{"A": p.a, "B": p.b}[words[len(words)-1]], words[1]+" "+words[3])
	case line == "kill $!":
		p.a.must(p.last.Stop())
	case strings.HasSuffix(line, " &"):
		p.shell(strings.TrimSuffix(line, " &")).AwaitLog("following the backup", wait.Timeout)
	case strings.Contains(line, "backup changes"):
		wait.For(p.t, "the complete list of lost writes", func() bool {
			return p.shell(line).Cmd.Wait() == nil && strings.Contains(p.output(), "is complete")
		})
		if !strings.Contains(p.output(), "unsaved") {
			p.t.Errorf("the lost writes are:\n%s", p.output())
		}
	default:
		if err := p.shell(strings.Replace(line, "--wait 1h", "--wait 1m", 1)).Cmd.Wait(); err != nil {
			p.t.Fatalf("%s: %v\n%s", line, err, p.output())
		}
	}
}

func (p *standbyPage) output() string { return textOf(p.t, p.last.LogPath) }

func (p *standbyPage) shell(line string) *process {
	p.last = &process{
		T: p.t, Executable: "bash", Env: p.env, LogPath: filepath.Join(p.t.TempDir(), "log"),
		Flags: []string{"-o", "pipefail", "-c", `cd "$HOME" && exec ` + line},
	}
	p.last.Start()
	p.t.Cleanup(p.last.Kill)
	return p.last
}

func (p *standbyPage) systemctl(s *pairedSite, action string) {
	switch action {
	case "enable flotilla-standby":
		s.follow("--certs", p.serviceCerts)
	case "disable flotilla-standby":
		s.must(s.follower.Cmd.Wait()) // the promotion ends it
	case "enable flotilla-backup":
		s.agent = s.spawn("backup", "run", "--backup", s.backup, "--certs", p.serviceCerts)
		s.agent.AwaitLog("checkpoint=", wait.Timeout)
	default:
		p.t.Fatalf("the page has an unknown step: systemctl %s", action)
	}
}
