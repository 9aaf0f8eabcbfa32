// Package eventkind names the kinds of cluster events, for the nodes that record them and the tools
// that select them.
package eventkind

// The kinds of events. They appear in JSON output.
const (
	Election = "election" // a range has a new leader, by an election or a transfer
	Split    = "split"
	Merge    = "merge"
	Move     = "move"     // a range's voters changed
	Node     = "node"     // a node started, joined, left, fell silent or returned
	Alarm    = "alarm"    // a node raised or cleared an alarm
	Admin    = "admin"    // an administrative command
	Delete   = "delete"   // a range deletion, of native keys or in an etcd keyspace
	Keyspace = "keyspace" // an etcd keyspace was created, changed, compacted or removed
	Restore  = "restore"  // a restore or a recovery
	Quota    = "quota"    // a prefix reached its quota, or takes new data again
)

// All returns every kind.
func All() []string {
	return []string{
		Election, Split, Merge, Move, Node, Alarm, Admin, Delete, Keyspace, Restore, Quota,
	}
}
