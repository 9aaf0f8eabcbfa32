// Package ops is how the operator's tools reach a cluster. Its subpackages hold the tools' logic:
// diagnosis, bulk loads, recovery, keyspace management and migration. They return data and print
// nothing, so that the command line and the console share them. None of this is a supported Go API.
//
// A Conn sends administrative calls and raw requests. Every failure becomes an error that matches
// one of package client's kinds, ErrRefused or ErrUnsupported (errors.go), from which commands
// derive their exit codes and the console its HTTP statuses.
//
// A Conn does not repeat a call that failed. Only the caller knows whether that is safe, and how
// long to keep trying. Retry repeats an idempotent call, and Final lists the errors on which every
// tool gives up (retry.go).
package ops
