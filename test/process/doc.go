// Package process tests real flotilla-node processes, built from this tree, on loopback or in
// network namespaces. The tests inject faults with SIGKILL, SIGTERM, SIGSTOP, network partitions,
// full disks and proxies that drop replies. Package testcluster runs the processes.
//
// Every test calls either quick or long. The -short flag runs only the quick tests and
// -process.long only the others, so the two runs together cover the suite exactly once.
// CI adds -process.sample, which runs every test with fewer repetitions.
package process
