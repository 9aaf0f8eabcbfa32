// Package recovery plans loss-of-quorum recovery: how ranges that have permanently lost their
// quorum, or whose replicas have diverged, restart from single replicas. There are two planners.
// Both are pure functions of a description of the replicas, and do no I/O.
//
// # The whole cluster
//
// NewClusterPlan serves "flotilla recover". From a survey of all nodes that are not gone, it finds
// the spans that no range serves, chooses the best surviving replica for each key (tiling.go), and
// states what may be lost (cluster.go). ClusterPlan.Steps lists the changes to make (steps.go).
//
// The survivors' descriptors need not fit together, because a replica may have missed splits and
// merges. Discarding such a replica would discard keys that no other survivor has. The plan
// therefore assigns keys instead of ranges to replicas, and a step can keep only part of a replica.
//
// An interrupted recovery is not replayed. The nodes store the approved plan, and the next run
// surveys and plans again. If what is left to do lies within the stored plan, the result has the
// same ID, and needs no new approval. A stored plan does not expire. If more nodes are lost, the
// next plan includes its spans.
//
// # One range, from a chosen node
//
// NewPlan serves "flotilla ranges recover", in which an administrator chooses the node. It also
// handles diverged replicas, among which no rule can choose. To recover a range:
//
//  1. Describe the replicas of the range and of all ranges that overlap it (Span, Related). A node
//     without a replica is an entry with only its ID; an unreachable node also has Error set.
//  2. Mark the replicas that Blocking returns as diverged, and describe them again.
//  3. Call NewPlan, which rejects any choice that could cause a split brain or leave keys
//     uncovered.
//  4. If Abandoned returns replicas, mark them as diverged, and start over after saving their data.
//  5. Mark the replicas that Unnotified returns as diverged.
//  6. Restart each range in Plan.Recover from the chosen replica, then carry out Plan.Drop.
package recovery
