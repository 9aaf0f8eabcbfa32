package procedure

// Batch is a procedure that is followed by others in the same request. Each of them writes with its
// own version, but they share one log entry, so a client need not wait for a commit per version.
//
// The leader stops after a procedure that writes nothing, or when the entry is full, and responds
// with the answer of the last one that it ran. That answer must tell the client where to continue.
// A retry of the request may run again, so each procedure must be idempotent.
//
// Scans must return true. Get sees the rows that earlier procedures wrote, but Scan and Past do
// not.
type Batch interface {
	Procedure
	// Rest returns the procedures that follow this one, in order.
	Rest() []Procedure
}
