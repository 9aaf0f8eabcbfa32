package cli

import "strconv"

// CheckAfter validates --after and --after-version. A version is no position to resume from: other
// changes may share it or get a lower one, and it does not name its cluster.
func CheckAfter(given func(flag string) bool, after string, version uint64) error {
	_, notNumber := strconv.ParseUint(after, 10, 64)
	switch {
	case given("after") && given("after-version"):
		return Usagef("--after and --after-version are mutually exclusive")
	case notNumber == nil:
		return Usagef("--after %s is a version: pass a position that this command has printed, or use --after-version to read the history above a version", after)
	case given("after-version") && version == 0:
		return Usagef("--after-version is 0: give a version, or omit the flag")
	}
	return nil
}
