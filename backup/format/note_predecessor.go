package format

import "context"

const predecessorPrefix = "note-predecessor-"

// Predecessor notes a cluster that the backup's cluster has replaced, so that a successor can admit
// that cluster's clients too.
type Predecessor ClusterID

// String returns the note's name in the target.
func (p Predecessor) String() string { return noteName(predecessorPrefix, noteFields{uint64(p)}) }

// Predecessors returns the IDs in the notes of that kind.
func (b *Backup) Predecessors(ctx context.Context) (clusters []uint64, err error) {
	err = b.listNotes(ctx, predecessorPrefix,
		func(n noteFields) { clusters = append(clusters, n[0]) })
	return clusters, err
}
