package canary

// Planted bugs in per-key expiry.
const (
	// the row cache serves a value that has expired
	ExpiryIgnoredByCache Bug = "expiry-ignored-by-cache"
	// a leader whose clock is stuck at its durable bound decides what has expired
	ExpiryOnStuckClock Bug = "expiry-on-stuck-clock"
	// a write is not evaluated again when a value expires before it takes its timestamp
	ExpiryBeforeTimestamp Bug = "expiry-before-timestamp"
	// a condition fails on an expired value without a lease that covers the expiry
	ExpiryUnconfirmed Bug = "expiry-unconfirmed"
	// the validation of a transaction's reads ignores values that have expired since
	ExpiryNotValidated Bug = "expiry-not-validated"
	// a transaction may commit after a value that it has locked expires
	ExpiryPassesLock Bug = "expiry-passes-lock"
	// a sweep deletes a key that was written again after the sweep read it
	ExpiryDeletesRenewed Bug = "expiry-deletes-renewed"
	// a blind put replaces an expired value, so watchers never see its deletion
	ExpiryHiddenByBlindPut Bug = "expiry-hidden-by-blind-put"
	// a TTL in a transaction counts from the key's lock instead of the commit
	ExpiryFromLock Bug = "expiry-from-lock"
	// a put that keeps the expiry is blind, and so removes it
	ExpiryKeptBlindly Bug = "expiry-kept-blindly"
)

func expiryBugs() []Bug {
	return []Bug{
		ExpiryIgnoredByCache, ExpiryOnStuckClock, ExpiryBeforeTimestamp,
		ExpiryUnconfirmed, ExpiryNotValidated, ExpiryPassesLock, ExpiryDeletesRenewed,
		ExpiryHiddenByBlindPut, ExpiryFromLock, ExpiryKeptBlindly,
	}
}
