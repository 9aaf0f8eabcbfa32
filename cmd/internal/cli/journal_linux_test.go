package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

func TestOnlyJournaldGetsPriorities(t *testing.T) {
	for otherStream, want := range []string{"<6><4><3><6><4><3><4><3><6><6><4>", ""} {
		f, err := os.Create(filepath.Join(t.TempDir(), "log"))
		var stat syscall.Stat_t
		if err = errors.Join(err, syscall.Fstat(int(f.Fd()), &stat)); err != nil {
			t.Fatal(err)
		}
		t.Setenv("JOURNAL_STREAM", fmt.Sprintf("%d:%d", stat.Dev, stat.Ino+uint64(otherStream)))
		w := NewLog(f)
		w.timeout = logTestTimeout
		for _, h := range []slog.Handler{slog.NewTextHandler(w, nil), slog.NewJSONHandler(w, nil)} {
			slog.New(h).Info("a", "level", "ERROR")
			slog.New(h).Warn("b")
			slog.New(h).Error("c")
		}
		a := &App{Stderr: w}
		a.Logf("warning: retrying")
		a.PrintError(errors.New("failed"))
		a.Logf("two\nlines")
		w.Warn("waiting")
		text, err := os.ReadFile(f.Name())
		got := strings.Join(regexp.MustCompile(`(?m)^<\d>`).FindAllString(string(text), -1), "")
		if err = errors.Join(err, f.Close()); err != nil || got != want {
			t.Errorf("want priorities %q; error %v:\n%s", want, err, text)
		}
	}
}
