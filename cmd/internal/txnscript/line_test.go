package txnscript

import (
	"cmp"
	"math/rand/v2"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
)

func pick(r *rand.Rand, options ...string) string { return options[r.IntN(len(options))] }

func noise(r *rand.Rand) (text string) {
	for range r.IntN(8) {
		text += pick(r, " ", " ", " ", "\t", "a", "#", "'", `"`, `\`,
			"-", "--", "--hex", "--ttl=", "5", ";", "=", "é")
	}
	return text
}

// A statement means the same in every spelling and with any comment, in a script and in the shell.
func TestSpellingsAndCommentsDoNotChangeAStatement(t *testing.T) {
	t.Parallel()
	for seed := range uint64(5000) {
		r := rand.New(rand.NewPCG(seed, 2))
		want := Step{verb: pick(r, "get", "put", "delete"), key: []byte(noise(r) + "k")}
		verb := pick(r, want.verb, want.verb[:3])
		line := pick(r, "", "\t", "kv ", "flotilla ", "flotilla kv ") + pick(r, verb, strings.ToUpper(verb)) +
			pick(r, " ", "\t", " -- ") + strconv.Quote(string(want.key))
		if want.verb == "put" {
			want.value = []byte(noise(r))
			line += " " + strconv.Quote(string(want.value))
		}
		line += pick(r, "", " #", "\t# "+noise(r)) + pick(r, "", "\r")
		for _, script := range []bool{false, true} {
			p := parser{Splitter: Splitter{script: script}}
			l, splitErr := p.Split(line)
			got, err := p.statement(l)
			if err = cmp.Or(splitErr, err); err != nil || !reflect.DeepEqual(got, []Step{want}) {
				t.Fatalf("seed %d: %q is %+v, %v", seed, line, got, err)
			}
		}
	}
}

func TestNoWordOfACommentIsDeleted(t *testing.T) {
	t.Parallel()
	for seed := range uint64(5000) {
		r := rand.New(rand.NewPCG(seed, 3))
		line := "del " + pick(r, "", "a ", "a b ", "-- a ") +
			pick(r, "#", "# ", "//", "/* ", "c# ", "c; ", "c -- see ") + noise(r) + " precious"
		steps, _ := Parse([]byte(line), false)
		if slices.ContainsFunc(steps, func(s Step) bool { return string(s.key) == "precious" }) {
			t.Fatalf("seed %d: %q deletes a word of its comment", seed, line)
		}
	}
}

func TestArbitraryLinesParseOrNameTheirLine(t *testing.T) {
	t.Parallel()
	for seed := range uint64(10000) {
		r := rand.New(rand.NewPCG(seed, 4))
		text := "get a\n" + pick(r, "", "kv ", "get ", "put ", "del ", "scan ", "if ", "commit") + noise(r)
		if _, err := Parse([]byte(text), false); err != nil && !strings.HasPrefix(err.Error(), "line 2: ") {
			t.Fatalf("seed %d: %q: %v", seed, text, err)
		}
	}
}

func TestFlagsDoNotHideAComment(t *testing.T) {
	t.Parallel()
	for _, command := range []string{
		"-o json del a", "--timeout=5s kv del a", "kv -ojson del a", "del a -ojson", "del -- a -b",
	} {
		for _, comment := range []string{" #keep b", " // keep b", " -- keep b", " ; get b"} {
			if l, err := new(Splitter).Split(command + comment); err == nil {
				t.Errorf("%q is accepted as %q", command+comment, l)
			}
		}
	}
}

func TestDataAndFlagsAreNotConfused(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"scan #":             "-- #",
		"watch #":            "-- #",
		"count # all keys":   "",
		"-o json put k #fff": "json put k #fff",
		"del --prefix #a":    "--prefix #a",
		`put k --re="\d"`:    `-- k --re="\d"`,
		`if k = --a="x",b`:   `k = --a="x",b`,
		`del --prefix="a`:    "error",
		"put k -h":           "k -h",
		"put k --timeout=5s": "k --timeout=5s",
		"put k -ojson":       "k -ojson",
		"put k -other":       "-- k -other",
	} {
		l, err := new(Splitter).Split(line)
		got := strings.Join(l.Args, " ")
		if err != nil {
			got = "error"
		}
		if got != want {
			t.Errorf("%q has the arguments %q (%v), want %q", line, got, err, want)
		}
	}
}

func TestAHashIsDataWhereACommandNeedsIt(t *testing.T) {
	t.Parallel()
	for _, command := range []string{
		"scan # --keys-only", "count # -o json", "scan --prefix #", "del --prefix #", "put a # --ttl 1h",
		"cas a # --if-exists", "cas a b --if-value #", "add # 1",
	} {
		for _, comment := range []string{"", " # a comment"} {
			l, err := new(Splitter).Split(command + comment)
			if err != nil || !slices.Equal(l.Args, strings.Fields(command)[1:]) {
				t.Errorf("%q is %q: %v", command+comment, l.Args, err)
			}
		}
	}
}
