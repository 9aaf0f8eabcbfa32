// Package recipes provides common coordination patterns for Flotilla.
//
//   - [Mutex] is a fair distributed lock. It is released when its holder dies, and has a fencing
//     token for rejecting a holder that resumes too late.
//   - [Election] elects a leader among processes and lets others observe it.
//   - [Queue] is a job queue with claims, delays, retries and dead jobs. A job finishes in the same
//     transaction as its result, which is therefore stored exactly once.
//
// Mutex and Election tie ownership to a [client.Session]. For a counter, use [client.Client.Add].
package recipes
