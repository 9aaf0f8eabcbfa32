package latch

// Locked reports whether a transaction has locked or reserved key, or waits to.
func (l *Latches) Locked(key string) (locked bool) {
	l.overKey(key, func(o *Hold) { locked = locked || o.Owner != nil || o.Reserves })
	return locked
}
