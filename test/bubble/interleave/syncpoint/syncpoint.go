// Package syncpoint is what an instrumented package calls around its synchronization operations.
// Every such package imports it, so it has no policy: a change here compiles them all again.
package syncpoint

import "sync/atomic"

// Point is a position in the code at which a goroutine can be paused. It is safe for concurrent
// use.
type Point struct {
	// Name is the file, the line, the function and the operation.
	Name string
	// Hits counts how often the point has been reached.
	Hits atomic.Uint64
	// Hook, if set, is called at each hit, with the new count. It may sleep.
	Hook atomic.Pointer[func(hits uint64)]
}

//lint:allow package-var the instrumented packages fill it while they are initialized
var all []*Point

// Register creates a package's points. It may be called only during initialization.
func Register(names ...string) []Point {
	points := make([]Point, len(names))
	for i, name := range names {
		points[i].Name = name
		all = append(all, &points[i])
	}
	return points
}

// All returns all points. An ordinary build has none.
func All() []*Point { return all }

// Reach counts a hit, and calls the hook. Inlining it would only slow down the compiler.
//
//go:noinline
func (p *Point) Reach() {
	hits := p.Hits.Add(1)
	if hook := p.Hook.Load(); hook != nil {
		(*hook)(hits)
	}
}
