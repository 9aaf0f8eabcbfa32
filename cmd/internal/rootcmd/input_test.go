package rootcmd

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestTheShellAndTxnShareAGrammar(t *testing.T) {
	t.Parallel()
	for script, want := range map[string]string{ // "" if the script is refused
		"put a 1\nput b 2\nput c 3\ndelete a # not b, it's needed\nKV DEL c d":       "b\t2\n",
		"put #a #fff # red\nput b -5\nput c --verbose\nput d 1;":                     "#a\t#fff\nb\t-5\nc\t--verbose\nd\t1;\n",
		"BEGIN;\nput a -\nput --hex 62 -1 --ttl 1h\nscan --limit 1\nCOMMIT;":         "a\t-\nb\t-1\n",
		"if a absent\nif b absent\nthen\nif c exists\nthen\nelse\nput a 1\nend\nend": "a\t1\n",
		"begin\nput a 1\nif a = 1 # own write\nthen\nput a -h\nend\ncommit":          "a\t-h\n",
		"# old Mac\rput a 1\rput b 2\r":                                              "a\t1\nb\t2\n",
		"\xff\xfep\x00u\x00t\x00 \x00a\x00 \x001\x00":                                "a\t1\n",
		"begin;\nput a 1;\ncommit;":                                                  "",
		"put a # no value":                                                           "",
		"del a\rput b 1\n":                                                           "",
		"if a absent\nthen\nput a 1":                                                 "",
		"begin\nput a 1\ndel --all\ncommit":                                          "",
	} {
		for _, command := range []string{"shell", "txn"} {
			s, _ := newShell(t)
			code, _, messages := s.run(script, command)
			if got := s.want(0, "", "scan"); got != want || (code != 0) != (want == "") {
				t.Errorf("%s < %q: exit %d, left %q: %s", command, script, code, got, messages)
			}
		}
	}
	s, _ := newShell(t)
	if got := s.want(0, "begin\nput a 1\nscan\nrollback", "txn") + s.want(0, "", "count"); got != "a\t1\n0\n" {
		t.Errorf("a script with rollback: %q", got)
	}
}

func TestOversizedWordsAreRefusedBriefly(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	word := strings.Repeat("x", 256<<10) // searching for a similar command would take hours
	for _, start := range []string{"", "nodes ", "get a --", "get --hex ", "put a 1 --ttl ", "get 'a'"} {
		for _, command := range []string{"shell", "txn"} {
			if code, _, text := s.run(start+word, command); code != cli.ExitUsage || len(text) > 1000 {
				t.Errorf("%s < %q: exit %d, and %d bytes of messages", command, start, code, len(text))
			}
		}
	}
}

func TestAMisspelledVariableIsAnErrorAndAnyOtherOneWarning(t *testing.T) {
	isolate(t)
	s, _ := newShell(t)
	for _, c := range []struct {
		name, says string
		exit       int
	}{
		{"FLOTILLA_OF_A_SCRIPT", "ignoring the unknown variable FLOTILLA_OF_A_SCRIPT", cli.ExitOK},
		{"FLOTILLA_LOCK", "ignoring the unknown variable FLOTILLA_LOCK;", cli.ExitOK},
		{"FLOTILLA_ENDPOINT", "ignoring the unknown variable FLOTILLA_ENDPOINT;", cli.ExitOK}, // see the flag
		{"FLOTILLA_TOKNE", "FLOTILLA_TOKNE; did you mean FLOTILLA_TOKEN?", cli.ExitUsage},
	} {
		t.Setenv(c.name, "secret")
		code, _, text := s.run("put a 1\nget a", "shell")
		if code != c.exit || strings.Count(text, c.says) != 1 || strings.Contains(text, "secret") {
			t.Errorf("%s: exit %d: %s", c.name, code, text)
		}
	}
	for entry, want := range map[string]int{
		"FLOTILLA_PORT=7001": 1, "flotilla_data=d": 1, "FLOTILLA_=": 1, "FLOTILLA_TEST_AS_NODE=1": 0,
		"FLOTILLA_PORT=tcp://10.0.0.1:7001": 0, "FLOTILLA_PORT_7001_TCP_ADDR=10.0.0.1": 0,
		"FLOTILLA_SERVICE_HOST=10.0.0.1": 0, "FLOTILLA_ETCD_SERVICE_PORT_CLIENT=2379": 0,
	} {
		if got := cli.UnknownVariables([]string{entry}); len(got) != want {
			t.Errorf("%s: %v", entry, got)
		}
	}
}

// The flag reference is generated, so this covers every flag of the node.
func TestEveryDocumentedVariableIsKnown(t *testing.T) {
	t.Parallel()
	variable := regexp.MustCompile(`\bFLOTILLA_[A-Z][A-Z_0-9]*`)
	for _, pattern := range []string{"docs/*/*.md", "deploy/*", "deploy/*/*", "scripts/cluster", "Makefile"} {
		files, _ := filepath.Glob("../../../" + pattern)
		if len(files) == 0 {
			t.Errorf("no file matches %s", pattern)
		}
		for _, file := range files {
			text, _ := os.ReadFile(file) // empty for a directory
			for _, v := range cli.UnknownVariables(variable.FindAllString(string(text), -1)) {
				t.Errorf("%s names %s: add it to cmd/internal/cli/variables.go", file, v.Name)
			}
		}
	}
}

func TestAChildProcessUsesTheSameClusterAndCredentials(t *testing.T) {
	for _, c := range []struct{ env, flags string }{
		{"", ""},
		{"ENDPOINTS=db9:1 TOKEN=other USER=bob", "--context staging"},
		{"CONTEXT=prod CERTS=/other", "--context staging --user eve"},
		{"CONTEXT=staging TOKEN=mine", ""},
		{"CONTEXT=prod TOKEN=other", "--endpoints db3:1 --certs /mine --user eve"},
	} {
		if err := os.CopyFS(isolate(t), fstest.MapFS{
			"current-context":       {Data: []byte("\ufeffprod\r\n")},
			"contexts/prod.json":    {Data: []byte("\ufeff" + `{"endpoints":["db1:1"],"token":"stored"}`)},
			"contexts/staging.json": {Data: []byte(`{"endpoints":["db2:1"],"certs":"/stored","user":"ann"}`)},
		}); err != nil {
			t.Fatal(err)
		}
		for entry := range strings.FieldsSeq(c.env) {
			name, value, _ := strings.Cut(entry, "=")
			t.Setenv("FLOTILLA_"+name, value)
		}
		resolve := func(flags string) (string, []string) {
			a := &cli.App{}
			flagErr := Command(a).ParseFlags(strings.Fields(flags))
			target, _ := a.Target()
			env, err := a.ChildEnvironment()
			if err = cmp.Or(flagErr, err); err != nil {
				t.Fatal(err)
			}
			return fmt.Sprintln(target.Endpoints, target.Token, target.Certs, target.User), env
		}
		parent, env := resolve(c.flags)
		isolate(t)
		for _, entry := range env {
			name, value, _ := strings.Cut(entry, "=")
			if t.Setenv(name, value); value == "stored" || value == "/stored" {
				t.Errorf("%+v: %s has a context's credentials", c, name)
			}
		}
		if child, _ := resolve(""); child != parent {
			t.Errorf("%+v: the child uses %q, want %q", c, child, parent)
		}
		t.Setenv("FLOTILLA_CONTEXT", "staging")
		if child, _ := resolve(""); !strings.HasPrefix(child, "[db2:1]") {
			t.Errorf("%+v: a child that selects a context uses %q", c, child)
		}
	}
}
