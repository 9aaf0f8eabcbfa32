//go:build !invariants && !race

package invariant

const enabledByTag = false
