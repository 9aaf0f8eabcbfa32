package keyspace

// AttachmentRows returns the span of the rows that attach a keyspace's keys to leases.
func AttachmentRows(head []byte) (from, to []byte) {
	return row(head, tagAttached), row(head, tagAttached+1)
}

// CutAttachment splits the key of such a row into the big-endian lease ID and the attached key.
func CutAttachment(head, row []byte) (lease, key []byte) {
	rest := row[len(head)+1:]
	return rest[:min(idLen, len(rest))], rest[min(idLen, len(rest)):]
}
