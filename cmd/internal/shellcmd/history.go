package shellcmd

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/peterh/liner"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const (
	// maxHistoryLine is the length of the longest line that is saved.
	maxHistoryLine = 4096
	// maxHistoryBytes is how much of the file's end is read.
	maxHistoryBytes = (liner.HistoryLimit + 1) * (maxHistoryLine + 1)
)

// secretPrefix matches the start of a token or backup key, however little of it was typed.
var secretPrefix = regexp.MustCompile(`(?i)flotilla-(user|join)-|AGE-SECRET-KEY-`)

// history saves lines in a file that only the user can read. It appends each line at once, so
// concurrent shells keep each other's lines.
type history struct {
	app    *cli.App
	editor *liner.State
	path   string // "" if lines are not saved
}

// load reads the file, and shortens it once it has twice the lines that the editor keeps.
func (h *history) load() {
	dir, err := endpoints.ConfigDir()
	if err == nil {
		err = os.MkdirAll(dir, 0o700)
	}
	var lines []string
	if h.path = filepath.Join(dir, "history"); err == nil {
		lines, err = readHistory(h.path)
	}
	for _, line := range lines {
		if mayBeSaved(line) {
			h.editor.AppendHistory(line)
		}
	}
	h.disableAfter(err)
}

func readHistory(path string) (lines []string, err error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() { // such as a link to /dev/null
		return nil, err
	}
	skip := max(0, info.Size()-maxHistoryBytes)
	data, err := io.ReadAll(io.NewSectionReader(f, skip, maxHistoryBytes))
	if err = errors.Join(err, f.Chmod(0o600)); err != nil {
		return nil, err
	}
	if lines = strings.Split(string(data), "\n"); skip > 0 {
		lines = lines[1:] // incomplete
	}
	if skip > 0 || len(lines) > 2*liner.HistoryLimit {
		lines = lines[max(0, len(lines)-liner.HistoryLimit-1):]
		err = os.WriteFile(path, []byte(strings.Join(lines, "\n")), 0o600)
	}
	return lines, err
}

// mayBeSaved reports whether a line belongs in the file. As in bash, a leading space keeps it out.
func mayBeSaved(line string) bool {
	return line != "" && line[0] != ' ' && len(line) <= maxHistoryLine &&
		!secretPrefix.MatchString(line) && humanize.Printable(line) == line
}

func (h *history) add(line string) {
	if strings.TrimSpace(line) != "" {
		h.editor.AppendHistory(line)
	}
	if h.path == "" || !mayBeSaved(line) {
		return
	}
	f, err := os.OpenFile(h.path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err == nil {
		_, err = f.WriteString(line + "\n")
		err = errors.Join(err, f.Close())
	}
	h.disableAfter(err)
}

func (h *history) disableAfter(err error) {
	if err != nil {
		h.path = ""
		h.app.Logf("note   the history is not saved: %s", humanize.Printable(err.Error()))
	}
}
