package observecmd

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestJSONHasNothingThatATerminalInterprets(t *testing.T) {
	var out strings.Builder
	err := (&cli.App{Stdout: &out}).PrintJSON("é\x1b\x7f\u009b\u202e\u200d") // ends with an emoji joiner
	if want := `"é\u001b\u007f\u009b\u202e` + "\u200d\"\n"; err != nil || out.String() != want {
		t.Errorf("got %q and %v, want %q", out.String(), err, want)
	}
}

func TestAFrameFitsTheScreen(t *testing.T) {
	page := strings.Repeat("word ", 30) + "\n" + strings.Repeat("x", 500) + "\n"
	for width := 21; width < 60; width++ {
		text := strings.NewReplacer(cursorHome, "", clearLine, "", clearBelow, "").
			Replace(frame(page, width, 20))
		lines := strings.Split(text, "\r\n")
		if len(lines) > 20 || strings.Count(text, "word") != 30 {
			t.Fatalf("width %d:\n%s", width, text)
		}
		for _, line := range lines {
			if len(line) >= width {
				t.Fatalf("width %d: %q", width, line)
			}
		}
	}
}
