package latch

// Locked reports whether a transaction has locked or reserved key, or waits to.
func (l *Latches) Locked(key string) (locked bool) {
	visit := func(o *Hold) { locked = locked || o.Owner != nil || o.Reserves }
	l.writes.over(Span{Start: key}, visit)
	l.reads.over(Span{Start: key}, visit)
	return locked
}
