package rootcmd

import (
	"encoding/hex"
	"encoding/json"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

func TestBinaryKeysRoundTrip(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, "", "kv", "put", "--hex", "00ff0a", "one")
	s.want(cli.ExitOK, "", "kv", "put", "--hex", "00ff0b", "two")
	if out := s.want(cli.ExitOK, "", "kv", "get", "--hex", "00ff0a"); out != "one\n" {
		t.Errorf("get: %q", out)
	}
	for _, args := range [][]string{
		{"scan"}, {"scan", "00ff"}, {"scan", "--start", "00", "--end", "01"}, {"get", "00ff0a", "00FF0b"},
		{"get", "0x00ff0a", "0X00FF0B"},
	} {
		if out := s.want(cli.ExitOK, "", append(args, "--hex")...); out !=
			"00ff0a\tone\n00ff0b\ttwo\n" {
			t.Errorf("%q: %q", args, out)
		}
	}
	if out := s.want(cli.ExitOK, "", "kv", "scan", "-o", "json"); strings.Count(out, `"key_hex":"00ff0`) != 2 {
		t.Errorf("scan -o json: %s", out)
	}
	s.want(cli.ExitOK, "", "kv", "cas", "--hex", "00ff0a", "three", "--if-value", "one")
	s.want(cli.ExitOK, "", "kv", "del", "--hex", "00ff0a", "00ff0b")
	if out := s.want(cli.ExitOK, "", "kv", "count"); out != "0\n" {
		t.Errorf("count: %q", out)
	}
	for _, args := range [][]string{
		{"get", "xyz"}, {"get", "0"}, {"put", "0x", "v"}, {"scan", "--prefix", "g"}, {"del", "a", "b"},
	} {
		if code, _, errOut := s.run("", append([]string{"kv"}, append(args, "--hex")...)...); code !=
			cli.ExitUsage || !strings.Contains(errOut, "two digits per byte") {
			t.Errorf("%q: exit %d: %s", args, code, errOut)
		}
	}
}

func TestMultipleKeys(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	for _, k := range []string{"a", "b", "c", "d"} {
		s.want(cli.ExitOK, "", "put", k, "v"+k)
	}
	cluster.Split("c")
	if out := s.want(cli.ExitOK, "", "get", "c", "a"); out != "c\tvc\na\tva\n" {
		t.Errorf("get: %q", out)
	}
	code, out, errOut := s.run("", "kv", "get", "a", "none", "c")
	if code != cli.ExitNotFound || out != "a\tva\nc\tvc\n" || !strings.Contains(errOut, `"none"`) {
		t.Errorf("one missing key: exit %d: %q: %s", code, out, errOut)
	}
	s.want(cli.ExitUsage, "", "get", "a", "b", "--raw")
	if out := s.want(cli.ExitOK, "", "count", "--start", "b", "-o", "json"); out != "{\"keys\":3}\n" {
		t.Errorf("count: %q", out)
	}
	s.want(cli.ExitUsage, "", "del", "a", "--prefix", "b")
	if out := s.want(cli.ExitOK, "", "del", "a", "c", "-o", "json"); strings.Count(out, "\n") != 2 {
		t.Errorf("del: %q", out)
	}
	if out := s.want(cli.ExitOK, "", "scan", "--keys-only"); out != "b\nd\n" {
		t.Errorf("left: %q", out)
	}
}

// Existing scripts may rely on --start without --end, so the delete succeeds and prints a note.
func TestOpenEndedDeletePrintsNote(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	fill := func() {
		for _, k := range []string{"a", "b", "c"} {
			s.want(cli.ExitOK, "", "put", k, "v")
		}
	}
	fill()
	s.want(cli.ExitUsage, "", "kv", "del", "--start", "b")
	s.want(cli.ExitUsage, "", "kv", "del", "--end", "b")
	s.want(cli.ExitUsage, "", "kv", "del", "--from-start", "--to-end")
	s.want(cli.ExitUsage, "", "kv", "del", "a", "--to-end")
	s.want(cli.ExitUsage, "", "kv", "del", "--start", "a", "--end", "b", "--from-start")
	s.want(cli.ExitOK, "", "kv", "del", "--from-start", "--end", "b")
	if out := s.want(cli.ExitOK, "", "scan", "--keys-only"); out != "b\nc\n" {
		t.Errorf("left: %q", out)
	}
	fill()
	s.want(cli.ExitOK, "", "kv", "del", "--start", "b", "--to-end")
	if out := s.want(cli.ExitOK, "", "scan", "--keys-only"); out != "a\n" {
		t.Errorf("left: %q", out)
	}
	s.want(cli.ExitUsage, "", "kv", "del", "--start", "b", "--end", "c", "--to-end")
	s.want(cli.ExitUsage, "", "kv", "del", "--all", "--to-end")
}

func TestRulesFileEncodings(t *testing.T) {
	t.Parallel()
	text := strings.ReplaceAll(`{"rules": [
  {"name": "default", "prefix": "", "replicas": 3},
  {"name": "cheese", "prefix": "käse/", "replicas": 5}
]}
`, "\n", "\r\n")
	for name, file := range map[string]string{
		"plain":    text,
		"mark":     "\ufeff" + text,
		"UTF-16":   encoded(t, "\xff\xfe", unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM), text),
		"UTF-16BE": encoded(t, "\xfe\xff", unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM), text),
		"old Mac":  strings.ReplaceAll(text, "\r\n", "\r"),
	} {
		set, err := sentRules(t, file)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		if _, faults := rules.New(set); len(faults) > 0 ||
			string(set.GetRules()[1].GetPrefix()) != "käse/" {
			t.Errorf("%s: %q, %v", name, faults, set)
		}
	}
	_, err := sentRules(t, encoded(t, "", charmap.Windows1252, text))
	if err == nil || !strings.Contains(err.Error(), "line 3") || !strings.Contains(err.Error(), "UTF-8") {
		t.Errorf("windows-1252: %v", err)
	}
}

func TestVersionFlag(t *testing.T) {
	t.Parallel()
	s := &shell{t, "127.0.0.1:1"}
	long := s.want(cli.ExitOK, "", "version")
	if short := s.want(cli.ExitOK, "", "--version"); short != long || !strings.HasPrefix(short, "flotilla ") {
		t.Errorf("%q, %q", short, long)
	}
}

func TestRangesAreFoundByKeysInHex(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, "", "ranges", "split", "--hex", "--at", "6d00")
	out := s.want(cli.ExitOK, "", "ranges", "ls", "--hex", "--start", "6d00", "-o", "json")
	if !strings.Contains(out, `"start_hex":"6d00","end_hex":""`) || strings.Count(out, "\n") != 1 {
		t.Errorf("ranges ls: %s", out)
	}
	s.want(cli.ExitUsage, "", "placement", "explain", "--hex", "6d00")
}

// Decoding into a float rounds numbers as jq and JavaScript do.
func TestJSONSurvivesNumberRounding(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	keys := []string{"a\x00\xff", "text", "ü\t"}
	for _, key := range keys {
		s.want(cli.ExitOK, "", "kv", "put", key, "v")
	}
	lines := strings.Split(s.want(cli.ExitOK, "", "kv", "scan", "-o", "json"), "\n")
	for i, key := range keys {
		var r map[string]any
		if err := json.Unmarshal([]byte(lines[i]), &r); err != nil {
			t.Fatal(err)
		}
		raw, err := hex.DecodeString(r["key_hex"].(string))
		if err != nil || string(raw) != key {
			t.Errorf("key_hex of %q is %v", key, r["key_hex"])
		}
		version, _ := r["version"].(string)
		if _, err := strconv.ParseUint(version, 10, 64); err != nil {
			t.Error(err)
		}
	}
	s.want(cli.ExitOK, strings.Join(lines, "\n"), "kv", "import", "--format", "jsonl")
}
