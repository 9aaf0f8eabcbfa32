package txnscript

import "github.com/flotilla-kv/flotilla/client"

// limits tracks the reads and writes on one path through a script.
type limits struct {
	read    map[string]bool
	written map[string]int // size of the last value written to each key
	bytes   int
}

func newLimits() *limits {
	return &limits{read: make(map[string]bool), written: make(map[string]int)}
}

// check returns an error for the first line that exceeds a transaction limit. For each if
// statement, it checks only the branch with more steps. If the other branch exceeds a limit, the
// client rejects the transaction at run time and writes nothing.
func (l *limits) check(steps []Step) error {
	for i := range steps {
		s := &steps[i]
		switch s.verb {
		case "get":
			l.reads(s.key)
		case "if":
			for _, c := range s.conditions {
				l.reads(c.key)
			}
			part := s.then
			if countSteps(s.alternative) > countSteps(part) {
				part = s.alternative
			}
			if err := l.check(part); err != nil {
				return err
			}
		case "put", "add", "delete":
			before, again := l.written[string(s.key)]
			if !again {
				l.bytes += len(s.key)
			}
			l.bytes += len(s.value) - before
			l.written[string(s.key)] = len(s.value)
		}
		switch {
		case len(l.read) > client.MaxTxnReads && len(l.written) > 0:
			return scriptError(s.line, "a transaction that writes reads at most %d keys: split the script", client.MaxTxnReads)
		case len(l.written) > client.MaxTxnWrites:
			return scriptError(s.line, "a transaction writes at most %d keys: split the script", client.MaxTxnWrites)
		case l.bytes > client.MaxTxnBytes:
			return scriptError(s.line, "a transaction writes at most %d MiB: split the script", client.MaxTxnBytes>>20)
		}
	}
	return nil
}

// reads records a read, unless the script has already written the key.
func (l *limits) reads(key []byte) {
	if _, own := l.written[string(key)]; !own {
		l.read[string(key)] = true
	}
}

// countSteps counts the steps, including nested ones.
func countSteps(steps []Step) int {
	n := len(steps)
	for i := range steps {
		n += countSteps(steps[i].then) + countSteps(steps[i].alternative)
	}
	return n
}
