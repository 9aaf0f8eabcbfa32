// Package kvfile reads and writes the record formats of kv import, export and scan: TSV, CSV and
// JSON Lines. Open detects a file's format and character encoding, and checks exports for
// truncation (verify.go).
//
// To avoid misreading a file, detection follows these rules:
//
//   - An export's header line determines its form (checksum.go). The other rules are for files
//     without one, which include the exports of earlier releases.
//   - Explicit options always override detection. With --format tsv or --exact, every byte between
//     tabs and newlines is data, as in the first release.
//   - A file is treated as kv export output if it parses as such and either has ascending keys or
//     contains binary data. CRLF on every line, a leading byte-order mark, or backslashes that can
//     only be literal indicate ordinary text instead.
//   - A line of such a file is rejected if ordinary text would give other data.
//   - In ordinary text, line endings and byte-order marks are not data. The separator is the
//     character that occurs in every row, not counting decimal commas.
//   - Only a flag skips a header. A further row that looks like part of it is rejected.
//   - A row with more fields than expected is rejected, never truncated.
//   - If a file can be read in two ways and neither is clearly right, it is rejected, and the error
//     names the flags that choose between them. If one is far more likely, it is used, with a note
//     about the other.
package kvfile
