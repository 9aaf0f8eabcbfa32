// Package procedures runs the manual's operating procedures with the real commands, at several
// distances, on the fake clock of package bubble. It has only tests.
//
// All nodes use TLS. The distance applies to every link: between the nodes, and from the commands
// and an application to the nodes. The application writes throughout. After each procedure the
// cluster must be healthy, and have every write that it has acknowledged.
//
// One test instead compares each procedure's outcome with and without dormant ranges. It saves the
// CPU time of TLS.
//
// This runs the procedures at other round-trip times:
//
//	go test ./test/bubble/procedures -procedures.rtt=100ms,300ms
package procedures
