package loadtest

import (
	"bytes"
	"fmt"
	"sync"

	"github.com/flotilla-kv/flotilla/client"
)

// A watchLog checks that every watcher receives each change once and in order. All watchers follow
// the same keys, so they must receive the same sequence. The first watcher to receive a change
// appends it to the list, and the others are compared with the list, so the log keeps only a
// position per watcher. At the end the list must contain every acknowledged write; writes with an
// unknown outcome are optional.
type watchLog struct {
	mu      sync.Mutex
	writes  []client.Version // by write number; 0 if not acknowledged
	highest client.Version   // highest acknowledged version
	list    []change
	lastKey []byte // key of the last change in list

	watchers []*position
	// reach is the version that all watchers must reach. If it is 0, they only need to receive
	// their first batch.
	reach   client.Version
	behind  int           // number of watchers that have not reached that version
	reached chan struct{} // closed when behind is 0
}

// change is a write as first seen by a watcher.
type change struct {
	version client.Version
	number  int // write number
}

// position is a watcher's progress.
type position struct {
	number  int // watcher number
	at      int // index in the list
	begun   bool
	version client.Version // all changes up to this version have arrived
}

// expect adds watchers, and returns a channel that is closed when each has received its first
// batch.
func (l *watchLog) expect(watchers int) <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range watchers {
		l.watchers = append(l.watchers, &position{number: i})
	}
	return l.await()
}

// finish is called after the last write. It returns a channel that is closed when all watchers have
// received every acknowledged write.
func (l *watchLog) finish() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reach = l.highest
	return l.await()
}

func (l *watchLog) await() <-chan struct{} {
	l.behind, l.reached = 0, make(chan struct{})
	for _, p := range l.watchers {
		if !l.hasReached(p) {
			l.behind++
		}
	}
	if l.behind == 0 {
		close(l.reached)
	}
	return l.reached
}

func (l *watchLog) hasReached(p *position) bool { return p.begun && p.version >= l.reach }

// missing returns the number of watchers that have not reached the target version.
func (l *watchLog) missing() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.behind
}

// write allocates a write number.
func (l *watchLog) write() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.writes = append(l.writes, 0)
	return len(l.writes) - 1
}

func (l *watchLog) acknowledge(number int, v client.Version) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.writes[number] = v
	l.highest = max(l.highest, v)
}

// receive compares a batch of this run's changes with what other watchers received.
func (l *watchLog) receive(p *position, events []client.Event) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range events {
		if err := l.compare(p, &events[i]); err != nil {
			return err
		}
	}
	return nil
}

// advance records that a watcher has processed all changes up to a version.
func (l *watchLog) advance(p *position, v client.Version) {
	l.mu.Lock()
	defer l.mu.Unlock()
	before := l.hasReached(p)
	p.begun, p.version = true, max(p.version, v)
	if !before && l.hasReached(p) {
		if l.behind--; l.behind == 0 {
			close(l.reached)
		}
	}
}

// compare checks a watcher's next change.
func (l *watchLog) compare(p *position, e *client.Event) error {
	got := change{version: e.Version, number: markedNumber(e.Value)}
	if p.at < len(l.list) {
		if want := l.list[p.at]; got != want {
			return fmt.Errorf("%w: watcher %d got version %d of key %q where another watcher got version %d: a change was lost, duplicated or reordered", ErrWrongData, p.number,
				got.version, e.Key, want.version)
		}
		p.at++
		return nil
	}
	if n := len(l.list); n > 0 {
		last := l.list[n-1].version
		if got.version < last || got.version == last && bytes.Compare(e.Key, l.lastKey) <= 0 {
			return fmt.Errorf("%w: watcher %d got version %d of key %q after version %d of key %q",
				ErrWrongData, p.number, got.version, e.Key, last, l.lastKey)
		}
	}
	l.list, l.lastKey = append(l.list, got), e.Key
	p.at++
	return nil
}

// check compares the received changes with the writes. It returns the numbers of expected and
// delivered events, summed over all watchers.
func (l *watchLog) check() (expected, delivered int64, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.watchers) == 0 {
		return 0, 0, nil
	}
	seen := make([]bool, len(l.writes))
	// number of changes that every watcher must have received; later ones come from unacknowledged
	// writes
	due := 0
	for _, c := range l.list {
		known := l.writes[c.number]
		if err == nil && (seen[c.number] || known != 0 && known != c.version) {
			err = fmt.Errorf("%w: the write seen at version %d is a duplicate or does not match its acknowledged version %d", ErrWrongData, c.version, known)
		}
		seen[c.number] = true
		if c.version <= l.highest {
			due++
		}
	}
	all := due
	for i, v := range l.writes {
		if v != 0 && !seen[i] {
			if all++; err == nil {
				err = fmt.Errorf("%w: no watcher got version %d, which was acknowledged", ErrWrongData, v)
			}
		}
	}
	for _, p := range l.watchers {
		delivered += int64(min(p.at, due))
		if p.at < due && err == nil {
			err = fmt.Errorf("%w: watcher %d got %d of %d changes; the first missing one has version %d", ErrWrongData, p.number, p.at, due, l.list[p.at].version)
		}
	}
	return int64(all) * int64(len(l.watchers)), delivered, err
}
