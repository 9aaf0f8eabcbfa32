package history

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// play runs steps on the keys from m to t: +mn and -mn write and delete two of them at one
// timestamp. It returns the timestamp of each step.
func (w *world) play(steps string) (times []hlc.Timestamp) {
	for _, step := range strings.Fields("+mnopqrst base " + steps) {
		w.now += 2
		times = append(times, w.now)
		switch d, err := time.ParseDuration(step); {
		case err == nil:
			w.pass(d)
		case step == "base":
			w.base()
		default:
			for _, key := range []byte(step[1:]) {
				w.versions = append(w.versions,
					rows.Row{Key: []byte{' ', key}, Timestamp: w.now, Deleted: step[0] == '-'})
			}
		}
	}
	w.log(0)
	return times[2:]
}

func TestDeletionsAreRecognizedByTheirShape(t *testing.T) {
	t.Parallel()
	keys := span(" m", "!")
	// A deletion is written as its first and last key, its number of keys, and its first step.
	for steps, want := range map[string]string{
		"-mn -op -qrst":                        "mt8@0",
		"-m -nop base -qrst":                   "mt8@0",
		"-mn -op 30m -qrst":                    "mt8@0",
		"-mn -op 2h -qrst":                     "mp4@0 qt4@3",
		"-p -mn -oq -rst":                      "mt7@1 pp1@0",
		"-m 1m -no -pq":                        "mm1@0 nq4@2",
		"-mn +p -oq -rst":                      "mt7@0",
		"-mn -pq":                              "mn2@0 pq2@1",
		"-qr -mn -op":                          "mp4@1 qr2@0",
		"-p -m -o -n":                          "mp4@0",
		"-mn -op +mnop -mn -op":                "mp4@0 mp4@3",
		"-mn -op +mnop 1m -mnop -qr 1s -st +m": "mp4@0 mt8@4",
	} {
		w, ctx := newWorld(t, 1), t.Context()
		times := w.play(steps)
		var got []string
		check(t, must(must(Load(ctx, w.b))(t).Deletions(ctx, w.b, keys, 0, func(d Deletion) {
			got = append(got, fmt.Sprintf("%c%c%d@%d", d.First[1], d.Last[1], d.Keys, slices.Index(times, d.From)))
			for _, at := range []hlc.Timestamp{d.From - 1, d.From, d.To - 1, d.To} {
				st, inside := must(w.open(at, keys))(t), false
				check(t, st.DeletionsInProgress(ctx, []format.Span{keys}, func(e Deletion) {
					inside = inside || e.From == d.From
				}))
				if check(t, st.Close()); inside != (d.From <= at && at < d.To) {
					t.Errorf("%s: %d is inside %+v: %v", steps, at, d, inside)
				}
			}
		}))(t))
		if slices.Sort(got); strings.Join(got, " ") != want {
			t.Errorf("%s: %v, want %s", steps, got, want)
		}
	}
}

func TestDeletedReturnsTheLastValues(t *testing.T) {
	t.Parallel()
	w, keys := newWorld(t, 1), span(" m", "!")
	times := w.play("-m +n -no +pu base -pqu +q -p")
	st := must(w.open(times[1], keys))(t)
	check(t, st.ReadLater(t.Context()))
	var got string
	for _, r := range must(rows.Collect(st.Deleted(t.Context(), keys)))(t) {
		got += fmt.Sprintf("%s@%d", r.Key, slices.Index(times, r.Timestamp))
	}
	if check(t, st.Close()); got != " n@1 o@-1 p@3 u@3" {
		t.Errorf("the deleted keys are%s", got)
	}
}
