package agent

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// runPlan performs one task per timestamp from 100 on, and describes the resulting parts. The
// previous parts are named by their first user key, and a capital letter marks a changed one.
func runPlan(sizes map[string]int64) string {
	names := []string{"a", "b", "c", "d"}
	var previous []format.Part
	changed := map[string]bool{}
	for _, name := range names {
		size, ok := sizes[name]
		if !ok {
			size, changed[" "+name] = sizes[strings.ToUpper(name)], true
		}
		span := format.Span{Start: []byte(" " + name), End: []byte{' ', name[0] + 1}}
		previous = append(previous, format.Part{Span: span, Timestamp: 7, Bytes: size, Rows: 1})
	}
	plan := NewBasePlan(previous, 10)
	for now := hlc.Timestamp(100); ; now++ {
		task, more := plan.Next(now)
		if !more {
			break
		}
		if task.Since != 0 {
			plan.Checked(changed[string(task.Span.Start)] || task.Since != 7)
		} else {
			plan.Exported([]format.Part{{Span: task.Span, Timestamp: task.At}})
		}
	}
	var out []string
	for _, p := range plan.Parts() {
		how := map[int64]string{0: "new", 1: "reused"}[p.Rows]
		out = append(out, fmt.Sprintf("%s-%s %s@%d", p.Span.Start[1:], p.Span.End[1:], how, p.Timestamp))
	}
	return strings.Join(out, ", ")
}

func TestABaseReusesOnlyUnchangedParts(t *testing.T) {
	for want, sizes := range map[string]map[string]int64{
		"a-b reused@100, b-d new@104, d-e reused@103":              {"a": 50, "B": 50, "C": 50, "d": 1},
		"a-b new@104, b-c reused@101, c-d new@105, d-e reused@103": {"A": 50, "b": 1, "C": 50, "d": 50},
		"a-b reused@100, b-e new@102":                              {"a": 50, "b": 1, "c": 1, "D": 50},
	} {
		if got := runPlan(sizes); got != want {
			t.Errorf("%v: got %s, want %s", sizes, got, want)
		}
	}
}

func TestAnIdleBaseOfEmptySectionsExportsNothing(t *testing.T) {
	first := NewBasePlan(nil, 10)
	for task, more := first.Next(1); more; task, more = first.Next(1) {
		first.Exported([]format.Part{{Span: task.Span, Timestamp: 1}})
	}
	second := NewBasePlan(first.Parts(), 10)
	var checked []byte
	for task, more := second.Next(2); more; task, more = second.Next(2) {
		if task.Since == 0 {
			t.Fatalf("exports %x", task.Span.Start)
		}
		checked = append(checked, task.Span.Start...)
		second.Checked(false)
	}
	if !slices.Equal(checked, []byte{0x10, 0x18, 0x19, 0x20}) {
		t.Errorf("checked the spans at %x", checked)
	}
}

func TestAResumedBaseExportsOnlyWhatIsLeft(t *testing.T) {
	parts := func(at hlc.Timestamp, spans ...string) (list []format.Part) {
		for _, s := range spans {
			span := format.Span{Start: []byte(s[:1]), End: []byte(s[1:])}
			list = append(list, format.Part{Span: span, Timestamp: at})
		}
		return list
	}
	plan := NewBasePlan(parts(1, "ac", "cf", "fk", "kz"), 0)
	plan.Resume(parts(2, "hi", "dg", "eh"))
	for task, more := plan.Next(3); more; task, more = plan.Next(3) {
		if task.Since != 0 {
			plan.Checked(false)
		} else {
			plan.Exported([]format.Part{{Span: task.Span, Timestamp: 4}})
		}
	}
	got := ""
	for _, p := range plan.Parts() {
		got += fmt.Sprintf("%s%s%d ", p.Span.Start, p.Span.End, p.Timestamp)
	}
	if got != "ac3 cd4 dg2 gh4 hi2 ik4 kz3 " {
		t.Errorf("the parts are %s", got)
	}
}
