// Package invariant provides assertions. A violated invariant means that continuing could corrupt
// data, so it stops the node. Operational errors (a full disk, malformed data from a peer, a
// caller's mistake) are returned as errors instead.
//
// Only tests and the simulator recover from a Violation, and they then end the run. Cheap checks
// always run; expensive ones run only if Enabled is true. All functions are safe for concurrent
// use.
package invariant

import (
	"fmt"
	"runtime"
)

// Enabled reports whether expensive checks run: in a binary linked with LinkerFlag, with the build
// tag "invariants", which also enables Pebble's far costlier checks, and under the race detector.
// Only a TestMain may set it.
//
//lint:allow package-var with a constant, tests would have to compile every package a second time
var Enabled = enabledByTag || enabledByLinker != ""

// LinkerFlag sets Enabled when it is passed in -ldflags.
const LinkerFlag = "-X=github.com/flotilla-kv/flotilla/internal/invariant.enabledByLinker=1"

//lint:allow package-var only the linker sets it
var enabledByLinker string

// Violation is the panic value of a failed assertion.
type Violation struct{ Message string }

// Error returns the message.
func (v Violation) Error() string { return "invariant violated: " + v.Message }

// Check panics with a Violation unless ok. The message should include the offending values. On hot
// paths, test the condition and call Failf instead, to avoid boxing the arguments.
func Check(ok bool, format string, args ...any) {
	if !ok {
		Failf(format, args...)
	}
}

// Failf panics with a Violation. It does not return.
func Failf(format string, args ...any) {
	panic(Violation{Message: fmt.Sprintf(format, args...)})
}

// Rescue, when deferred, recovers from a runtime error such as an index out of range and passes it
// to failed. Use it only around code without side effects. Other panics, including a Violation,
// continue.
func Rescue(failed func(runtime.Error)) {
	p := recover()
	if p == nil {
		return
	}
	mistake, ok := p.(runtime.Error)
	if !ok {
		panic(p)
	}
	failed(mistake)
}
