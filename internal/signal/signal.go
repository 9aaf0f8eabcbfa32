// Package signal provides a wake-up for one waiting goroutine. Signals that arrive before it wakes
// are coalesced. It also has a mutex for long waits.
package signal

// Signal wakes the goroutine that receives from it. It is safe for concurrent use.
type Signal chan struct{}

// New returns a Signal with no wake-up pending.
func New() Signal { return make(Signal, 1) }

// Give wakes the waiting goroutine, or the next one to wait. It never blocks.
func (s Signal) Give() {
	select {
	case s <- struct{}{}:
	default:
	}
}
