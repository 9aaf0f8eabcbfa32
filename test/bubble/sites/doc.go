// Package sites tests the procedures of docs/operate/standby.md, with two sites in a bubble.
//
// A seed draws a sequence of procedures: a drill and its end, a switch with or without a plan, and
// the rebuilding of a site. The old primary becomes the standby, so every second switch is a
// failback. Commands are killed after a random number of requests, repeated, and aimed at the wrong
// site. The seed fixes these choices, but not the scheduling of goroutines.
//
// Meanwhile, clients of the three protocols reach the primary by one name. Each transaction appends
// a link to a chain: it reads the head, and writes a key that names its predecessor. The clients
// also watch the chain, and compete for locks. The checkers are:
//
//   - writes: each acknowledged link is either present or listed as lost, and a planned switch
//     loses none, and confirms that. If a destroyed site cannot list its last writes, the list
//     says so.
//   - chain: the links form one chain, so each transaction was atomic and read current data.
//   - watches: until it gets an error, a watch sees each link directly after its predecessor.
//   - locks: two clients never hold one lock, unless one has yet to reach the new primary. A
//     planned switch keeps the locks, and their owners can renew them.
//   - drills: a drill's writes reach neither the primary nor a backup.
//   - modes: a command at the wrong site changes nothing, and an old primary goes offline.
//   - progress: the manual's commands succeed, and afterwards every client and watch works again.
package sites
