// Package cli holds the code that all flotilla commands share: App, with the standard streams and
// global flags; connections and admin RPCs; the Session of flotilla shell; table and JSON output;
// progress; exit codes; atomically replaced output files; parsers for keys, spans, IDs, durations
// and read times; the Log of a long-running program; and suggestions for mistyped commands.
package cli
