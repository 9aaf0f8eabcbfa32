package target

import (
	"errors"
	"io"
	"os"
	"strings"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/atomicfile"
)

// Listing a directory reads all of its names, which takes most of a second for a week of log files.
// The writer therefore keeps the newest names in a hidden file, for readers that poll.

const (
	recentFile = ".recent"
	maxRecent  = 64
)

type recentNames struct {
	sync.Mutex
	names []string
}

// noteRecent ignores errors, because the file is only a hint.
func (d *Dir) noteRecent(name string) {
	if !strings.Contains(name, "/log/") {
		return
	}
	r := &d.recent
	r.Lock()
	defer r.Unlock()
	r.names = append(r.names[max(len(r.names)+1-maxRecent, 0):], name)
	f, err := atomicfile.Create(d.path(tempDir), "recent", 0o600)
	if err != nil {
		return
	}
	d.inheritOwner(f.Chown)
	_, err = f.WriteString(strings.Join(r.names, "\n"))
	if errors.Join(err, f.Close()) != nil || os.Rename(f.Name(), d.path(recentFile)) != nil {
		_ = os.Remove(f.Name())
	}
}

// Recent returns some of the log files that were put last. It may miss any of them.
func (d *Dir) Recent() (list []Entry) {
	f, err := os.Open(d.path(recentFile))
	if err != nil {
		return nil
	}
	defer f.Close() //nolint:errcheck // read-only
	text, _ := io.ReadAll(io.LimitReader(f, maxRecent<<8))
	for name := range strings.FieldsSeq(string(text)) {
		if CheckName(name) != nil {
			continue
		}
		if info, err := os.Stat(d.path(name)); err == nil {
			list = append(list, Entry{name, info.Size()})
		}
	}
	return list
}
