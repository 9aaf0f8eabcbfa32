// Package lint enforces the project's style rules, and checks that the names, files, links, tests
// and make targets in the documentation exist. It runs as a test:
//
//	go test ./test/lint
//
// The rules are purely syntactic: no types are resolved, so the test is fast and a package that
// does not compile cannot block the checks of the others.
//
// # Rules for code
//
//   - func-length: at most 70 lines per function (100 in tests).
//   - file-length: at most 800 lines per file (1,000 in tests).
//   - line-length: at most 100 columns (110 in tests), counting a tab as 4. URLs and one string
//     literal per line are exempt.
//   - gofmt: code is formatted with gofmt.
//   - bare-go: no go statements outside tests. Goroutines start in a Run(ctx) method, in a group
//     that waits for them.
//   - init: no init functions.
//   - package-var: no package-level variables, except errors, regular expressions, pools, embedded
//     files, interface assertions and read-only tables.
//   - doc: every exported name has a comment, except methods that implement an interface.
//   - package-doc: every package has a comment. A layer's comment is its design note, in doc.go.
//   - layers: imports point downward, in the order of test/lint/rules_layers.go.
//   - clock: below server, time comes from hlc.Clock.
//   - random: below server, randomness is injected.
//   - sleep: tests wait for events (wait.For) instead of sleeping, except in test/process and under
//     synctest.
//   - panic: only internal/invariant panics.
//   - machine: no file contains a machine-specific path.
//   - bare-id: IDs in exported signatures use the types in internal/ids.
//   - allow: every exception has a reason and an effect.
//
// # Rules for documentation
//
//   - The identifiers, files, links, headings, tests and make targets that Markdown files name
//     exist.
//   - The architecture page explains every direct dependency.
//   - Of the manual, the README and CONTRIBUTING.md, only the upgrade page names a release. The
//     others describe the current one, and history belongs in the changelog.
//   - The manual has at most maxManualWords words, apart from its generated pages.
//
// # Exceptions
//
// A comment suppresses a rule for one line. It goes at the end of that line, directly above it, or,
// for a declaration, on the last line of the doc comment:
//
//	//lint:allow <rule> <reason>
//
// An exception is itself a violation if it has no reason, names an unknown rule, or suppresses
// nothing.
//
// # Testing the rules
//
// Each rule must have a file in testdata with deliberate violations, marked "// want". The test
// requires the rule to report exactly those lines.
//
// # Rejected alternatives
//
// golangci-lint has hundreds of rules, of which this code relies on only a few, and it would be one
// more tool to install before "make test" can run.
package lint
