// Package txnscript is the language of flotilla txn and flotilla shell. Both split lines with a
// Splitter, parse a transaction's statements with Statement, and execute them with Run. Parse
// validates a whole script, including the transaction size limits, before anything is sent.
// docs/guide/cli.md describes the language.
package txnscript
