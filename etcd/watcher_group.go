package etcd

import (
	"maps"
	"slices"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/interval"
)

// watcherGroup indexes the watchers of a watchMux, so that the watchers of an event can be found
// without visiting the others.
type watcherGroup struct {
	all   map[*watcher]*interval.Entry[*watcher]
	spans interval.Index[*watcher]
	early btree.Map[int64, watcherSet] // by their start revisions, until those are reached
}

type watcherSet map[*watcher]struct{}

func newWatcherGroup() watcherGroup {
	return watcherGroup{all: map[*watcher]*interval.Entry[*watcher]{}}
}

func (a *watcherGroup) add(w *watcher) {
	end := w.end
	if len(end) == 0 {
		end = slices.Concat(w.key, []byte{0})
	} else if string(end) == "\x00" {
		end = nil
	}
	a.all[w] = a.spans.Add(w.key, end, w)
	starting, found := a.early.Get(w.first)
	if !found {
		starting = watcherSet{}
		a.early.Set(w.first, starting)
	}
	starting[w] = struct{}{}
}

// remove removes a watcher. It is a no-op for an unknown watcher.
func (a *watcherGroup) remove(w *watcher) {
	if e := a.all[w]; e != nil {
		a.spans.Remove(e)
		delete(a.all, w)
	}
	starting, _ := a.early.Get(w.first)
	if delete(starting, w); len(starting) == 0 {
		a.early.Delete(w.first)
	}
}

// candidates returns the watchers that match g, or that start just after it. It must be called in
// revision order.
func (a *watcherGroup) candidates(g *revisionEvents) watcherSet {
	found := watcherSet{}
	for first, _, ok := a.early.Min(); ok && first <= g.revision+1; first, _, ok = a.early.Min() {
		_, starting, _ := a.early.PopMin()
		maps.Copy(found, starting)
	}
	keys := make([][]byte, len(g.events))
	for i, e := range g.events {
		keys[i] = e.Kv.Key
	}
	a.spans.Containing(keys, func(w *watcher) { found[w] = struct{}{} })
	return found
}
