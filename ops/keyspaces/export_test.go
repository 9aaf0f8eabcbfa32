package keyspaces

// The tests are in another package, because test/bubble imports this one.
const (
	PageRows     = pageRows
	CompactorKey = compactorKey
)
