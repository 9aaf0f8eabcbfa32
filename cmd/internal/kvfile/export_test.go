package kvfile

import (
	"fmt"
	"strings"
	"testing"
)

func TestTheOutputOfAKilledExportIsRefused(t *testing.T) {
	t.Parallel()
	for format, all := range map[string]string{
		"tsv":   "acct/ada\t1000\nacct/grace\t25000\nacct/zoe\t{7}\n",
		"jsonl": `{"key":"acct/ada","value":"1000"}` + "\n" + `{"key":"acct/zoe","value":"{7}"}` + "\n",
	} {
		var out strings.Builder
		w := &midLineWriter{w: &out}
		for i := range len(all) {
			if _, err := w.Write([]byte{all[i]}); err != nil {
				t.Fatal(err)
			}
			if out.Len() == 0 {
				continue
			}
			_, err := Open(t.Context(), strings.NewReader(out.String()), &Options{Format: format})
			if err == nil {
				t.Errorf("a kill would leave %q, which the import accepts", &out)
			}
		}
		if err := w.flush(); err != nil || out.String() != all {
			t.Errorf("%q, %v", out.String(), err)
		}
	}
}

// writeLog records each write separately.
type writeLog []string

func (w *writeLog) Write(b []byte) (int, error) {
	*w = append(*w, string(b))
	return len(b), nil
}

// Killing a process can truncate a blocked pipe write at any byte, unless the write is small enough
// to be atomic.
func TestAKillCannotCutAWriteOfAnExportInsideAValue(t *testing.T) {
	t.Parallel()
	var all strings.Builder
	for i := range 500 {
		fmt.Fprintf(&all, "acct/%04d\t%s\n", i, strings.Repeat("5", i*7))
	}
	var writes writeLog
	w := &midLineWriter{w: &writes}
	if _, err := w.Write([]byte(all.String())); err != nil {
		t.Fatal(err)
	}
	for i, s := range writes {
		if len(s) > atomicWrite || !strings.HasSuffix(s, "\na") {
			t.Errorf("write %d has %d bytes and ends with %q", i, len(s), s[len(s)-2:])
		}
	}
	if err := w.flush(); err != nil || strings.Join(writes, "") != all.String() {
		t.Errorf("the output differs from the input (error: %v)", err)
	}
}
