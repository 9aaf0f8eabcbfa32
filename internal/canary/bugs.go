// Package canary plants known bugs in test builds (mutation testing), to prove that the checkers
// detect them.
//
// In ordinary builds On always returns false, and the compiler removes the planted code. With the
// canary build tag, Plant or the FLOTILLA_CANARY environment variable enables one bug:
//
//	FLOTILLA_CANARY=skip-sync go test -tags canary ./test/sim
//
// A planted bug sits next to the code that it disables:
//
//	if canary.On(canary.SkipSync) { ... the wrong behaviour ... }
//
// On is safe for concurrent use.
package canary

import "slices"

// A Bug names one planted bug.
type Bug string

// Planted bugs in replication and storage.
const (
	// a write is acknowledged before the fsync
	SkipSync Bug = "skip-sync"
	// append responses are sent before an in-flight sync completes
	ResponsePastSync Bug = "response-past-sync"
	// the applied index is written in a separate batch from the data
	AppliedApart Bug = "applied-apart"
	// the write ID is not checked, so a retry is applied twice
	RetryTwice Bug = "retry-twice"
	// a removed replica leaves no tombstone
	NoTombstone Bug = "no-tombstone"
	// the halves of a split are written in two batches
	SplitNotAtomic Bug = "split-not-atomic"
	// a read does not wait for the quorum's confirmation
	StaleReadIndex Bug = "stale-read-index"
	// a conditional write does not wait for its latches
	NoLatchWait Bug = "no-latch-wait"
	// a read that waited for a split does not recheck the range's bounds
	SkipBoundsRecheck Bug = "skip-bounds-recheck"
	// apply accepts an entry evaluated in another term
	ForeignTerm Bug = "foreign-term"
)

// Planted bugs in blind puts and their statistics.
const (
	// a put is blind although the recent-write cache may have dropped an earlier attempt
	BlindRetry Bug = "blind-retry"
	// a blind put does not mark the statistics as estimated
	BlindUnmarked Bug = "blind-unmarked"
	// a correction of the statistics is proposed although another one may have preceded it
	CorrectsTwice Bug = "corrects-twice"
)

// Planted bugs in garbage collection.
const (
	// a page that deletes tombstones is proposed although it was read without a latch
	GCUnlatchedTombstones Bug = "gc-unlatched-tombstones"
	// a page is proposed although the range was split after the page was read
	GCPassesSplit Bug = "gc-passes-split"
)

// Planted bugs in the filter that lets reads skip the memtables.
const (
	// a commit counts as flushed while it is still in a memtable
	FilterCleansEarly Bug = "filter-cleans-early"
	// a range deletion does not mark the rows that it covers
	FilterIgnoresSpans Bug = "filter-ignores-spans"
	// a reader relies on a flush that finished after its iterator was opened
	FilterAheadOfIterator Bug = "filter-ahead-of-iterator"
)

// Planted violations of the lease rules (docs/internals/leases.md). Each disables one rule.
const (
	// R1: a node's support counts toward the lease even though its replica has not acknowledged the
	// leader
	LeaseCountsNodes Bug = "lease-counts-nodes"
	// R1: an expiry computed earlier in the term stays valid
	LeaseExpiryCached Bug = "lease-expiry-cached"
	// R2: a replica rejects votes based on the leader in Raft's state instead of its own record
	LeaseRefusesByLead Bug = "lease-refuses-by-lead"
	// R3: an expired support promise is renewed without a new epoch
	LeaseRevives Bug = "lease-revives"
	// R3: a request from an earlier incarnation counts as a restart
	LeaseLivesUnordered Bug = "lease-lives-unordered"
	// R4: the support period starts when the grant arrives
	LeaseFromReceipt Bug = "lease-from-receipt"
	// R4: neither side applies the drift margin
	LeaseNoMargin Bug = "lease-no-margin"
	// R4: support stays valid after the machine was frozen with its monotonic clock stopped
	LeaseThroughFreeze Bug = "lease-through-freeze"
	// R5: the lease is kept during a transfer
	LeaseKeptInTransfer Bug = "lease-kept-in-transfer"
	// R5: the lease becomes valid again when a transfer is aborted
	LeaseResumes Bug = "lease-resumes"
	// R5: votes in a leadership transfer are withheld until the support promise expires
	LeaseHoldsForced Bug = "lease-holds-forced"
	// R6: a restarted node votes immediately
	LeaseNoBootWait Bug = "lease-no-boot-wait"
	// R6: epochs restart at one in each incarnation
	LeaseEpochsRepeat Bug = "lease-epochs-repeat"
	// R6: a support promise lasts longer than the node waits before voting after a restart
	LeaseOutlastsWait Bug = "lease-outlasts-wait"
	// R7: a release notice from an earlier term frees a follower to vote
	LeaseReleaseUnnamed Bug = "lease-release-unnamed"
	// R7: digest mismatches are ignored
	LeaseDigestUnread Bug = "lease-digest-unread"
	// R8: a leader reads before it has applied an entry of its own term
	LeaseBeforeOwnTerm Bug = "lease-before-own-term"
	// R9a-d: a leader serves lease reads at any timestamp, ignoring the lease's timestamp ceiling
	LeaseNoCeiling Bug = "lease-no-ceiling"
	// R9b,g: a node grants a timestamp ceiling above its clock's durable bound
	LeaseBoundLate Bug = "lease-bound-late"
	// R9c: a read at a future timestamp does not advance the clock
	ReadClockStays Bug = "read-clock-stays"
	// R9d: the clock does not advance past an expired promise's ceiling
	LeaseEndsBelowCeiling Bug = "lease-ends-below-ceiling"
	// R9f: a frame's stamp does not advance the clock
	StampsIgnored Bug = "stamps-ignored"
	// R9f: a frame is processed although its stamp was rejected
	StampRefusedStepped Bug = "stamp-refused-stepped"
	// R9g: the clock keeps running after its final timestamp is recorded
	ClockNotStopped Bug = "clock-not-stopped"
	// R9g: a clean shutdown ignores timestamp ceilings that are still in effect
	StopForgetsCeilings Bug = "stop-forgets-ceilings"
	// R9h: a read's timestamp is fixed when leadership is confirmed
	ReadIndexLate Bug = "read-index-late"
	// R9i: a leader writes below its low-water mark
	WriteBelowClock Bug = "write-below-clock"
	// R9a: ceilings are measured from the hybrid clock
	CeilingFromHybrid Bug = "ceiling-from-hybrid"
	// R9e: a release by the leader advances the clock to the ceiling
	ReleasePassesCeiling Bug = "release-passes-ceiling"
	// a lease read ignores in-flight writes
	ReadSkipsLatches Bug = "read-skips-latches"
	// the hot-row cache serves a row without checking its stamp
	StaleRow Bug = "stale-row"
	// a get at a past timestamp caches its row as the newest
	CachesOldSnapshot Bug = "caches-old-snapshot"
)

// Planted bugs in range merges.
const (
	// the left range absorbs the right one before all its replicas are certain to freeze
	MergeUnsealed Bug = "merge-unsealed"
	// a barrier entry (merge or configuration change) does not persist the commit index
	SealForgetsCommit Bug = "seal-forgets-commit"
	// a frozen range serves requests (R9j)
	FrozenServes Bug = "frozen-serves"
	// a replica whose range was absorbed is removed although its left neighbour needs it
	GoneObeyed Bug = "gone-obeyed"
	// installing a snapshot and removing the replicas that it subsumes is not atomic
	SubsumeApart Bug = "subsume-apart"
	// a frozen range is unfrozen although the merge was not aborted
	ThawUnasked Bug = "thaw-unasked"
	// after a merge the leader assumes that its recent-write cache covers the right half
	MergeKeepsFloor Bug = "merge-keeps-floor"
)

// Planted bugs in keyspaces.
const (
	// cached key counts include the creations and deletions of a procedure that failed
	CountsFailedWrite Bug = "counts-failed-write"
)

// Planted bugs in closed timestamps.
const (
	// a follower serves reads above its closed timestamp
	CopyAnswersEarly Bug = "copy-answers-early"
	// a range advances its closed timestamp past locks whose transactions may still commit
	ClosesOverLocks Bug = "closes-over-locks"
)

// Planted bugs in divergence detection after a disk rollback (multiraft).
const (
	// another replica's committed entries are not compared with the local log
	ContestIgnored Bug = "contest-ignored"
	// a candidate simply increments its term, so two histories may share a term
	TermsCounted Bug = "terms-counted"
)

// Planted bugs in the messages that a steady leader omits (multiraft).
const (
	// a leader omits heartbeats although a follower has stopped acknowledging appends
	SteadyIgnoresStall Bug = "steady-ignores-stall"
	// a leader holds the commit notification of an entry that is not a plain write
	SteadyHoldsAnyCommit Bug = "steady-holds-any-commit"
	// a leader omits the commit index from an append that contains a barrier entry
	BarrierOmitsCommit Bug = "barrier-omits-commit"
)

// Planted bugs in clock synchronization (server/clocksync) and the peer handshake (rpc).
const (
	// a starting node chooses its time without waiting for a majority
	ClockSkipsQuorum Bug = "clock-skips-quorum"
	// the handshake does not check a peer's start positions
	HandshakeIgnoresRollback Bug = "handshake-ignores-rollback"
)

// Planted bugs in watches.
const (
	// a change buffer reports itself complete up to the current timestamp despite in-flight writes
	TailForgetsFlight Bug = "tail-forgets-flight"
	// a watch skips one version when it resumes
	WatchResumesHigh Bug = "watch-resumes-high"
)

// Planted bugs in cross-range transactions and sessions.
const (
	// a read does not wait for the lock on its key
	TxnReadPassesLock Bug = "txn-read-passes-lock"
	// a read misses a transaction that was acknowledged before the read began
	TxnReadNotRaised Bug = "txn-read-not-raised"
	// reads are refreshed before the last lock is acquired
	TxnRefreshEarly Bug = "txn-refresh-early"
	// a refresh does not advance the clock to the commit timestamp
	TxnRefreshClockStays Bug = "txn-refresh-clock-stays"
	// a refresh does not see newer versions
	TxnRefreshMissesVersions Bug = "txn-refresh-misses-versions"
	// a refresh reports reads as validated that it has not checked
	TxnRefreshSkipsChecks Bug = "txn-refresh-skips-checks"
	// a refresh validates from memory although that has dropped writes since the read
	TxnRefreshTrustsMemory Bug = "txn-refresh-trusts-memory"
	// a commit does not latch the keys and spans that it only compares
	TxnReadsUnlatched Bug = "txn-reads-unlatched"
	// a refresh does not see other transactions' locks
	TxnRefreshMissesLocks Bug = "txn-refresh-misses-locks"
	// resolving locks does not advance the clock past the versions that it creates
	TxnResolveClockStays Bug = "txn-resolve-clock-stays"
	// a commit record is deleted before all locks are resolved
	TxnRecordGoesEarly Bug = "txn-record-goes-early"
	// a node aborts a transaction without writing an abort record
	TxnAbortUnwritten Bug = "txn-abort-unwritten"
	// a lock request waits for other transactions' locks
	TxnWaitsForLocks Bug = "txn-waits-for-locks"
	// a transaction writes below its read timestamp
	TxnWritesBelowReads Bug = "txn-writes-below-reads"
	// the commit request picks a timestamp below that of the transaction's locks in other ranges
	TxnCommitsBelowLocks Bug = "txn-commits-below-locks"
	// a read-only transaction does not refresh its reads
	TxnReadsUnchecked Bug = "txn-reads-unchecked"
	// client.Txn does not validate a key that it both read and wrote
	TxnLostUpdate Bug = "txn-lost-update"
	// a new leader serves before it has loaded the locks
	TxnLocksNotLoaded Bug = "txn-locks-not-loaded"
	// a quorum read does not wait for the leader to load the locks
	TxnReadsBeforeLocks Bug = "txn-reads-before-locks"
	// a batch commits a transaction that was aborted while the batch waited
	TxnCommitsAborted Bug = "txn-commits-aborted"
	// an atomic batch applies after its client was told that it was aborted
	TxnBatchPassesAbort Bug = "txn-batch-passes-abort"
	// a client whose commit times out releases its locks without querying the anchor
	TxnAbortUnasked Bug = "txn-abort-unasked"
	// a possibly deposed leader reports that no locks remain
	TxnResolvedUnconfirmed Bug = "txn-resolved-unconfirmed"
	// a node aborts a staged transaction without querying its locks
	TxnAbortsStaged Bug = "txn-aborts-staged"
	// a node commits a staged transaction although a lock is missing
	TxnRecoversPartial Bug = "txn-recovers-partial"
	// a client acknowledges a parallel commit with a lock that came too late to count
	TxnStagedLate Bug = "txn-staged-late"
	// a client releases its staged locks without a record, although all of them may exist
	TxnStagedReleased Bug = "txn-staged-released"
	// a client stages the pieces of a lock request that was divided, which the anchor does not list
	TxnStagesPieces Bug = "txn-stages-pieces"
	// a resolver deletes a commit record after it has resolved only the staged list
	TxnResolvesListed Bug = "txn-resolves-listed"
	// an addition in a transaction ignores the additions in flight
	TxnAddsToStale Bug = "txn-adds-to-stale"
	// a committed addition is written without waiting for the undecided locks below it
	AddsOutOfOrder Bug = "adds-out-of-order"
	// a shared lock's overflow check ignores the other pending additions
	AddsOverflow Bug = "adds-overflow"
	// a version that several additions share keeps only the first write ID
	AddsForgetIDs Bug = "adds-forget-ids"
	// a repeated commit does not find its addition among those that are not written yet
	AddsQueueUnsearched Bug = "adds-queue-unsearched"
	// a single-use request does not find the shared lock of another delivery
	AddsTwice Bug = "adds-twice"
	// a get reads a counter between the commit timestamps of overlapping additions
	GetSkipsDrain Bug = "get-skips-drain"
	// a keep-alive reads the session before recording the deadline
	SessionReadEarly Bug = "session-read-early"
	// a leader reuses session deadlines from an earlier term
	SessionNotesKept Bug = "session-notes-kept"
	// a key is attached without checking that the session still exists
	SessionUnclaimed Bug = "session-unclaimed"
)

// Bugs returns all planted bugs: those above in their order, then those of backup.go.
func Bugs() []Bug {
	return append([]Bug{
		SkipSync, ResponsePastSync, AppliedApart, RetryTwice, NoTombstone, SplitNotAtomic,
		StaleReadIndex, NoLatchWait, SkipBoundsRecheck, ForeignTerm,
		BlindRetry, BlindUnmarked, CorrectsTwice,
		GCUnlatchedTombstones, GCPassesSplit,
		FilterCleansEarly, FilterIgnoresSpans, FilterAheadOfIterator,
		LeaseCountsNodes, LeaseExpiryCached, LeaseRefusesByLead, LeaseRevives,
		LeaseLivesUnordered, LeaseFromReceipt, LeaseNoMargin, LeaseThroughFreeze,
		LeaseKeptInTransfer, LeaseResumes, LeaseHoldsForced, LeaseNoBootWait,
		LeaseEpochsRepeat, LeaseOutlastsWait, LeaseReleaseUnnamed, LeaseDigestUnread,
		LeaseBeforeOwnTerm, LeaseNoCeiling, LeaseBoundLate, ReadClockStays,
		LeaseEndsBelowCeiling, StampsIgnored, StampRefusedStepped, ClockNotStopped,
		StopForgetsCeilings, ReadIndexLate, WriteBelowClock, CeilingFromHybrid,
		ReleasePassesCeiling, ReadSkipsLatches, StaleRow, CachesOldSnapshot,
		MergeUnsealed, SealForgetsCommit, FrozenServes, GoneObeyed, SubsumeApart, ThawUnasked,
		MergeKeepsFloor,
		CountsFailedWrite,
		CopyAnswersEarly, ClosesOverLocks,
		ContestIgnored, TermsCounted,
		SteadyIgnoresStall, SteadyHoldsAnyCommit, BarrierOmitsCommit,
		ClockSkipsQuorum, HandshakeIgnoresRollback,
		TailForgetsFlight, WatchResumesHigh,
		TxnReadPassesLock, TxnReadNotRaised, TxnRefreshEarly, TxnRefreshClockStays,
		TxnRefreshMissesVersions, TxnRefreshMissesLocks, TxnRefreshSkipsChecks, TxnReadsUnlatched,
		TxnRefreshTrustsMemory,
		TxnResolveClockStays, TxnRecordGoesEarly, TxnAbortUnwritten, TxnWaitsForLocks,
		TxnWritesBelowReads, TxnCommitsBelowLocks, TxnReadsUnchecked, TxnLocksNotLoaded,
		TxnReadsBeforeLocks, TxnCommitsAborted, TxnAbortUnasked, TxnResolvedUnconfirmed,
		TxnBatchPassesAbort, TxnLostUpdate, TxnAbortsStaged, TxnRecoversPartial, TxnStagedLate,
		TxnStagedReleased, TxnStagesPieces, TxnResolvesListed, TxnAddsToStale,
		AddsOutOfOrder, AddsOverflow, AddsForgetIDs, AddsQueueUnsearched, AddsTwice, GetSkipsDrain,
		SessionReadEarly, SessionNotesKept, SessionUnclaimed,
	}, slices.Concat(backupBugs(), expiryBugs(), apiBugs(), scanBugs(), ModeBugs(), SiteBugs(),
		DormancyBugs(), ViewBugs(), ReadBugs(), snapshotBugs())...)
}
