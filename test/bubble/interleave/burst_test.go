package interleave

import (
	"context"
	"math/rand/v2"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// protocol is the actions on one set of keys. Its first reader is the plain get.
type protocol struct {
	isEtcd                     bool
	writers, readers, watchers []action
}

func (p *protocol) get() action { return p.readers[0] }

// protocols returns the actions on native keys, and those on the etcd keyspace.
func protocols() []*protocol {
	return []*protocol{{
		writers:  slices.Concat(clientWriters(), apiWriters()),
		readers:  slices.Concat(clientReaders(), apiReaders()),
		watchers: []action{{"watch", watch}, {"unordered watch", watch}, {"api watch", apiWatch}},
	}, etcdProtocol()}
}

// pair is a way to write and a way to read, with the actions that may join them in a burst.
type pair struct {
	protocol       *protocol
	writer, reader action
}

// allPairs returns each pair of the kinds that match, in a fixed random order. Bursts take them in
// turn, so that every way to read meets every way to write.
func allPairs(kinds *regexp.Regexp) (pairs []pair) {
	unwanted := func(a action) bool { return !kinds.MatchString(a.kind) }
	for _, p := range protocols() {
		p.writers = slices.DeleteFunc(p.writers, unwanted)
		p.watchers = slices.DeleteFunc(p.watchers, unwanted)
		p.readers = append(p.readers[:1], slices.DeleteFunc(p.readers[1:], unwanted)...)
		for _, writer := range p.writers {
			for _, reader := range p.readers {
				if pairs = append(pairs, pair{p, writer, reader}); p.isEtcd { // which has few pairs
					pairs = append(pairs, pair{p, writer, reader})
				}
			}
		}
	}
	r := rand.New(rand.NewPCG(0, 0))
	r.Shuffle(len(pairs), func(i, j int) { pairs[i], pairs[j] = pairs[j], pairs[i] })
	return pairs
}

// burst is a few dozen operations on a few keys. It has only a few kinds, so that they meet often.
type burst struct {
	protocol         *protocol
	keys             []string // adjacent native keys
	writers, readers []action
	timeout          time.Duration

	probing, probes atomic.Int32
}

func (b *burst) registers() []string { return slices.DeleteFunc(slices.Clone(b.keys), isCounter) }

func newBurst(r *rand.Rand, p pair) *burst {
	n := 2 + r.IntN(5)
	first := r.IntN(len(nativeKeys) - n + 1)
	if r.IntN(2) == 0 { // two registers in different groups
		n, first = 3, 1+3*r.IntN(len(nativeKeys)/3-1)
	}
	b := &burst{
		protocol: p.protocol, keys: nativeKeys[first : first+n], timeout: 5 * time.Second,
		writers: []action{p.writer}, readers: []action{p.reader},
	}
	if p.protocol.isEtcd {
		b.keys = etcdKeys
	}
	if r.IntN(8) == 0 { // the clients give up during commits
		b.timeout = time.Duration(3+r.IntN(60)) * time.Millisecond
	}
	for range r.IntN(3) {
		b.writers = append(b.writers, oneOf(r, p.protocol.writers...))
	}
	for range r.IntN(3) {
		b.readers = append(b.readers, oneOf(r, p.protocol.readers...))
	}
	for range r.IntN(3) { // only gets use the row cache
		b.readers = append(b.readers, p.protocol.get())
	}
	return b
}

// probe starts an operation. It is called whenever a goroutine begins to pause, so that each widened
// window meets a read or a write.
func (w *workload) probe() {
	const maxAtOnce, maxPerBurst = 6, 120
	b := w.current.Load()
	if b == nil || b.probing.Load() >= maxAtOnce || b.probes.Add(1) > maxPerBurst {
		return
	}
	list := b.readers
	if chance(0.1) {
		list = b.writers
	}
	b.probing.Add(1)
	w.background.Go(func() {
		defer b.probing.Add(-1)
		w.do(b, pick(list))
	})
}

// runBurst returns when the burst's writers are done, or after a second.
func (w *workload) runBurst(r *rand.Rand, b *burst) {
	w.current.Store(b)
	defer w.current.Store(nil)
	ctx, end := context.WithTimeout(context.Background(), time.Second)
	defer end()
	within := func(d time.Duration, f func()) { w.background.Go(func() { time.Sleep(rand.N(d)); f() }) }
	if len(b.protocol.watchers) > 0 && r.IntN(3) == 0 {
		a, outlasts := oneOf(r, b.protocol.watchers...), r.IntN(4) == 0
		within(10*time.Millisecond, func() {
			until := ctx
			if outlasts { // it is still there when the range sleeps or changes
				longer, cancel := context.WithTimeout(context.Background(), 3*time.Second)
				defer cancel()
				until = longer
			}
			a.run(w.newCall(until, b, a.kind))
		})
	}
	repeat := func(n int, list []action, think time.Duration) {
		for time.Sleep(rand.N(10 * time.Millisecond)); n > 0 && ctx.Err() == nil; n-- {
			w.do(b, pick(list))
			time.Sleep(rand.N(think))
		}
	}
	var writing sync.WaitGroup
	for range 1 + r.IntN(3) {
		n, think := 3+r.IntN(6), time.Duration(1+r.IntN(15))*time.Millisecond
		writing.Go(func() { repeat(n, b.writers, think) })
	}
	w.background.Go(func() { writing.Wait(); end() })
	for range 1 + r.IntN(3) {
		think := time.Duration(1+r.IntN(6)) * 10 * time.Millisecond // the probes do most of the reading
		w.background.Go(func() { repeat(60, b.readers, think) })
	}
	if r.IntN(4) == 0 {
		change := oneOf(r, rangeChanges(b.protocol)...)
		within(50*time.Millisecond, func() { _ = w.changeRange(b, change) }) // it may be refused
	}
	<-ctx.Done()
}
