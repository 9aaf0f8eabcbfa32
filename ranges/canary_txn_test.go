//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// plantedTxns lists the transaction rules that have a scenario test. The simulator finds the
// violations of most of them too.
func plantedTxns() []plantedCase {
	var staged []plantedCase
	for _, c := range parallelCases() {
		staged = append(staged, plantedCase{canary.Bug(c.bug), func(t *testing.T) bool {
			return c.run(newStaging(t)) != c.want
		}})
	}
	return append(staged, []plantedCase{
		{canary.ExpiryKeptBlindly, func(t *testing.T) bool { return !keepsTTLInBlindRange(t) }},
		{canary.GetSkipsDrain, func(t *testing.T) bool { return newTally(t).getAcrossSkew() != "111" }},
		{canary.AddsQueueUnsearched, func(t *testing.T) bool {
			c := newTally(t)
			c.lock(1)
			queued := c.lock(10)
			c.end(queued, queued.locked)
			return !c.outcome(queued).Found
		}},
		{canary.TxnReadsUnlatched, func(t *testing.T) bool {
			return newPair(t, nil).commitOverWriteInSpan().Code == kv.CodeOK
		}},
		{canary.TxnRefreshSkipsChecks, func(t *testing.T) bool {
			return newPair(t, nil).refreshOverwritten().Code == kv.CodeOK
		}},
		{canary.TxnRefreshTrustsMemory, func(t *testing.T) bool {
			return newPair(t, nil).refreshForgotten().Code == kv.CodeOK
		}},
		{canary.TxnAbortUnwritten, func(t *testing.T) bool {
			return newPair(t, nil).lockAfterAbort().Code == kv.CodeOK
		}},
		{canary.TxnReadNotRaised, func(t *testing.T) bool {
			return newPair(t, nil).readBeforeResolved() != "two"
		}},
		{canary.TxnResolveClockStays, func(t *testing.T) bool {
			return !newPair(t, nil).overwriteResolved()
		}},
		{canary.TxnRefreshClockStays, func(t *testing.T) bool {
			return !newPair(t, nil).overwriteRefreshed()
		}},
		{canary.TxnRecordGoesEarly, func(t *testing.T) bool {
			return !newPair(t, nil).queryAfterGC().Found
		}},
		{canary.TxnWaitsForLocks, func(t *testing.T) bool {
			return newPair(t, nil).lockLocked().count == 0
		}},
		{canary.TxnWritesBelowReads, func(t *testing.T) bool {
			return !newPair(t, nil).lockAfterRead()
		}},
		{canary.TxnReadsBeforeLocks, func(t *testing.T) bool {
			answered, value := newPair(t, nil).readBeforeLocks()
			return answered && value != "two"
		}},
		{canary.TxnCommitsAborted, func(t *testing.T) bool {
			commit, abort := newPair(t, nil).abortWaiting()
			return commit.resp.Code == kv.CodeOK && !abort.resp.Found
		}},
		{canary.TxnBatchPassesAbort, func(t *testing.T) bool {
			return newPair(t, nil).batchAfterAbort().Code == kv.CodeOK
		}},
		{canary.TxnResolvedUnconfirmed, func(t *testing.T) bool {
			return newPair(t, nil).resolveCutOff().count != 0
		}},
	}...)
}
