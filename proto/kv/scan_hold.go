package kv

import "encoding/binary"

// A page of a long scan holds back garbage collection at its timestamp (package ranges/protect).
// The leader sees only its own part of the scan, so the client names the span that it still needs.
// Without one, all keys are held. A scan has no other use for Value.

// SetHeldSpan limits the history that a scan of user keys holds to [start, end).
func (r *Request) SetHeldSpan(start, end []byte) {
	value := make([]byte, 0, binary.MaxVarintLen32+len(start)+len(end))
	r.Value = append(append(binary.AppendUvarint(value, uint64(len(start))), start...), end...)
}

// HeldSpan returns the span of SetHeldSpan. Both bounds are empty if there is no valid one.
func (r *Request) HeldSpan() (start, end []byte) {
	n, size := binary.Uvarint(r.Value)
	if r.Verb != VerbScan || size <= 0 || n >= uint64(len(r.Value)-size) {
		return nil, nil
	}
	return r.Value[size:][:n], r.Value[size:][n:]
}
