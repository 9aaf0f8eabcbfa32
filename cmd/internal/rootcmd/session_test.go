package rootcmd

import (
	"encoding/json"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestSessionsAreListedAndEnded(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	c, err := client.Open(t.Context(), cluster.Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	session, err := c.NewSession(t.Context(), 90*time.Second, client.WithSessionName("a\tb\x1b[2J\n"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := session.Put(t.Context(), []byte("lock"), nil); err != nil {
		t.Fatal(err)
	}
	id := session.ID().String()
	line := regexp.MustCompile(`(?m)^` + id + ` +a\\tb\\x1b\[2J\\n +90s +\d{4}-\d\d-\d\d \d\d:\d\d:\d\d +1$`)
	if out := s.want(cli.ExitOK, "", "session", "ls"); !line.MatchString(out) {
		t.Errorf("listed as %q", out)
	}
	var all []struct {
		ID         string
		TTLSeconds float64 `json:"ttl_seconds"`
	}
	if err := json.Unmarshal([]byte(s.want(cli.ExitOK, "", "session", "ls", "-o", "json")), &all); err != nil ||
		len(all) != 1 || all[0].ID != id || all[0].TTLSeconds != 90 {
		t.Errorf("%+v, %v", all, err)
	}
	s.want(cli.ExitUsage, "", "session", "end")
	s.want(cli.ExitUsage, "", "session", "end", "mine")
	s.want(cli.ExitOK, "", "session", "end", strconv.FormatUint(uint64(session.ID()), 10))
	s.want(cli.ExitNotFound, "", "session", "end", strings.ToUpper(id))
	s.want(cli.ExitNotFound, "", "kv", "get", "lock")
	if out := s.want(cli.ExitOK, "", "session", "ls", "-o", "json"); out != "[]\n" {
		t.Errorf("an empty session list is printed as %q", out)
	}
}

func TestJSONOutputHasNoTerminalControls(t *testing.T) {
	t.Parallel()
	const text, escaped = "x\u009b31m\u202e", `x\u009b31m\u202e`
	s, cluster := newShell(t)
	c, err := client.Open(t.Context(), cluster.Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	if _, err := c.NewSession(t.Context(), time.Hour, client.WithSessionName(text)); err != nil {
		t.Fatal(err)
	}
	s.want(cli.ExitOK, "", "kv", "put", "k", text)
	for _, command := range []string{"session ls", "kv get k", "kv scan"} {
		out := s.want(cli.ExitOK, "", strings.Fields(command+" -o json")...)
		if !strings.Contains(out, escaped) {
			t.Errorf("%s: %q", command, out)
		}
	}
}
