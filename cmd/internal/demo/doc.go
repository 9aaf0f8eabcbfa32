// Package demo runs the cluster behind "flotilla demo": five flotilla-node processes on loopback, a
// light workload, and the console's Lab page, which injects faults and shows their effect.
//
// The nodes are the production binary with ordinary flags, and know nothing of the demo. Process
// faults are signals. Network faults come from relays in this process, at which the nodes advertise
// themselves (network.go).
//
//	demo.go       startup and shutdown
//	workdir.go    the temporary directory, and what killed demos left behind
//	cluster.go    the node processes
//	network.go    the relays and their faults
//	sockets.go    which node opened a connection
//	direct.go     requests to a single node, past the relays
//	sample.go     sample data and its workload
//	lab.go        faults by name, and what the nodes report
//	history.go    the checked workload, and the failover time
//	story.go      the guided story
//	placement.go  keeps placement paused during the story
//	page.go       the page and its routes
//
// # Cleanup
//
// Demo.Close kills the nodes and removes their directory. If this process is killed instead, the
// nodes die with it (reaper.go), and the next demo removes the directory.
//
// # Rejected alternatives
//
//   - Network namespaces or a firewall: they need root.
//   - A fault flag in the node: production binaries should not contain a way to break them.
//   - One relay per pair of nodes: a node advertises the same address to all its peers.
//   - One loopback address per node: connections would still all come from 127.0.0.1.
package demo
