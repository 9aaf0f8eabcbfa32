//go:build !linux

package hugepages

// Advisor is a no-op outside Linux.
type Advisor struct{}

// Advise does nothing.
func (a *Advisor) Advise() {}

// Reserve does nothing.
func Reserve(int64) {}
