package cli

import (
	"context"
	"strings"
	"syscall"
	"testing"
	"time"
)

const logTestTimeout = time.Minute

// gate is an io.Writer that simulates a reader that can stall.
type gate struct {
	open chan struct{}
	got  chan string
}

func (g *gate) Write(p []byte) (int, error) {
	<-g.open
	g.got <- string(p)
	return len(p), nil
}

func TestUnreadLinesAreDroppedAndCounted(t *testing.T) {
	t.Parallel()
	const lines = 5
	g := &gate{open: make(chan struct{}), got: make(chan string, lines+2)}
	w := NewLog(g)
	w.timeout = time.Millisecond
	buf := []byte("first\n")
	for range lines {
		if n, err := w.Write(buf); n != len(buf) || err != nil {
			t.Fatalf("wrote %d, %v", n, err)
		}
		copy(buf, "XXXXX") // the caller reuses its buffer
	}
	close(g.open)
	if got := <-g.got; got != "first\n" {
		t.Fatalf("the first line is %q", got)
	}
	w.timeout = logTestTimeout
	ctx, cancel := context.WithTimeout(t.Context(), logTestTimeout)
	defer cancel()
	for got := ""; !strings.Contains(got, "last"); {
		_, _ = w.Write([]byte("last\n"))
		select {
		case got = <-g.got:
			if !strings.HasSuffix(got, "last\n") || !strings.Contains(got, "lines were dropped") {
				t.Fatalf("remaining output: %q", got)
			}
		case <-ctx.Done():
			t.Fatal("output did not resume")
		default:
		}
	}
}

func TestALineIsNotDroppedBecauseItsWriterWasLate(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	w := NewLog(&out)
	w.timeout = 0
	for range 100 {
		_, _ = w.Write([]byte("x"))
		w.writes.Wait()
		w.stuck.Store(false)
	}
	if out.String() != strings.Repeat("x", 100) {
		t.Errorf("written: %q", out.String())
	}
}

// fullDisk is an io.Writer that fails while full is set.
type fullDisk struct {
	strings.Builder
	full bool
}

func (d *fullDisk) Write(p []byte) (int, error) {
	if d.full {
		return 0, syscall.ENOSPC
	}
	return d.Builder.Write(p)
}

func TestLinesThatCannotBeWrittenAreCounted(t *testing.T) {
	t.Parallel()
	disk := &fullDisk{full: true}
	w := NewLog(disk)
	w.timeout = logTestTimeout
	for range 3 {
		w.Warn("lost")
	}
	disk.full = false
	w.Warn("last")
	if got := disk.String(); !strings.HasPrefix(got, "3 lines were dropped") || !strings.HasSuffix(got, "last\n") {
		t.Errorf("written: %q", got)
	}
}
