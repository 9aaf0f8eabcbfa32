package kubernetes

import (
	"fmt"
	"testing"

	"k8s.io/apiserver/pkg/features"
	k8stests "k8s.io/apiserver/pkg/storage/testing"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
	gates "k8s.io/component-base/featuregate/testing"
)

// anyCalls accepts any number of requests, because the number depends on the client, not on the
// endpoint.
func anyCalls(*testing.T, uint64, uint64) {}

func TestWrites(t *testing.T) {
	runCase(t, "Create", func(t *testing.T, s *subject) {
		k8stests.RunTestCreate(s.ctx, t, s, s.stored)
	})
	runCase(t, "CreateWithTTL", func(t *testing.T, s *subject) {
		k8stests.RunTestCreateWithTTL(s.ctx, t, s)
	})
	runCase(t, "CreateWithKeyExist", func(t *testing.T, s *subject) {
		k8stests.RunTestCreateWithKeyExist(s.ctx, t, s)
	})
	runCase(t, "UnconditionalDelete", func(t *testing.T, s *subject) {
		k8stests.RunTestUnconditionalDelete(s.ctx, t, s)
	})
	runCase(t, "ConditionalDelete", func(t *testing.T, s *subject) {
		k8stests.RunTestConditionalDelete(s.ctx, t, s)
	})
	runCase(t, "DeleteWithSuggestion", func(t *testing.T, s *subject) {
		k8stests.RunTestDeleteWithSuggestion(s.ctx, t, s)
	})
	runCase(t, "DeleteWithSuggestionAndConflict", func(t *testing.T, s *subject) {
		k8stests.RunTestDeleteWithSuggestionAndConflict(s.ctx, t, s)
	})
	runCase(t, "DeleteWithConflict", func(t *testing.T, s *subject) {
		k8stests.RunTestDeleteWithConflict(s.ctx, t, s)
	})
	runCase(t, "DeleteWithSuggestionOfDeletedObject", func(t *testing.T, s *subject) {
		k8stests.RunTestDeleteWithSuggestionOfDeletedObject(s.ctx, t, s)
	})
	runCase(t, "ValidateDeletionWithSuggestion", func(t *testing.T, s *subject) {
		k8stests.RunTestValidateDeletionWithSuggestion(s.ctx, t, s)
	})
	runCase(t, "ValidateDeletionWithOnlySuggestionValid", func(t *testing.T, s *subject) {
		k8stests.RunTestValidateDeletionWithOnlySuggestionValid(s.ctx, t, s)
	})
	runCase(t, "PreconditionalDeleteWithSuggestion", func(t *testing.T, s *subject) {
		k8stests.RunTestPreconditionalDeleteWithSuggestion(s.ctx, t, s)
	})
	runCase(t, "PreconditionalDeleteWithOnlySuggestionPass", func(t *testing.T, s *subject) {
		k8stests.RunTestPreconditionalDeleteWithOnlySuggestionPass(s.ctx, t, s)
	})
	runCase(t, "GuaranteedUpdate", func(t *testing.T, s *subject) {
		k8stests.RunTestGuaranteedUpdate(s.ctx, t, s, s.stored)
	})
	runCase(t, "GuaranteedUpdateWithTTL", func(t *testing.T, s *subject) {
		k8stests.RunTestGuaranteedUpdateWithTTL(s.ctx, t, s)
	})
	runCase(t, "GuaranteedUpdateChecksStoredData", func(t *testing.T, s *subject) {
		k8stests.RunTestGuaranteedUpdateChecksStoredData(s.ctx, t, s)
	})
	runCase(t, "GuaranteedUpdateWithConflict", func(t *testing.T, s *subject) {
		k8stests.RunTestGuaranteedUpdateWithConflict(s.ctx, t, s)
	})
	runCase(t, "GuaranteedUpdateWithSuggestionAndConflict", func(t *testing.T, s *subject) {
		k8stests.RunTestGuaranteedUpdateWithSuggestionAndConflict(s.ctx, t, s)
	})
	runCase(t, "TransformationFailure", func(t *testing.T, s *subject) {
		k8stests.RunTestTransformationFailure(s.ctx, t, s)
	})
}

func TestReads(t *testing.T) {
	runCase(t, "Get", func(t *testing.T, s *subject) { k8stests.RunTestGet(s.ctx, t, s, s.advance) })
	runCase(t, "KeySchema", func(t *testing.T, s *subject) { k8stests.RunTestKeySchema(s.ctx, t, s) })
	runCase(t, "ListPaging", func(t *testing.T, s *subject) {
		k8stests.RunTestListPaging(s.ctx, t, s)
	})
	runCase(t, "ListContinuation", func(t *testing.T, s *subject) {
		k8stests.RunTestListContinuation(s.ctx, t, s, anyCalls)
	})
	runCase(t, "ListPaginationRareObject", func(t *testing.T, s *subject) {
		k8stests.RunTestListPaginationRareObject(s.ctx, t, s, anyCalls)
	})
	runCase(t, "ListContinuationWithFilter", func(t *testing.T, s *subject) {
		k8stests.RunTestListContinuationWithFilter(s.ctx, t, s, anyCalls)
	})
	runCase(t, "GetListNonRecursive", func(t *testing.T, s *subject) {
		k8stests.RunTestGetListNonRecursive(s.ctx, t, s.advance, s)
	})
	runCase(t, "GetListRecursivePrefix", func(t *testing.T, s *subject) {
		k8stests.RunTestGetListRecursivePrefix(s.ctx, t, s)
	})
	runCase(t, "NamespaceScopedList", func(t *testing.T, s *subject) {
		k8stests.RunTestNamespaceScopedList(s.ctx, t, s)
	})
	runCase(t, "ListResourceVersionMatch", func(t *testing.T, s *subject) {
		k8stests.RunTestListResourceVersionMatch(s.ctx, t, s)
	})
	runCase(t, "Stats", func(t *testing.T, s *subject) {
		k8stests.RunTestStats(s.ctx, t, s, s.codec, s.transformer, false)
	})
	runCase(t, "StatsWithSizes", func(t *testing.T, s *subject) {
		if err := s.sizes(); err != nil {
			t.Fatal(err)
		}
		k8stests.RunTestStats(s.ctx, t, s, s.codec, s.transformer, true)
	})
	// Lists use etcd 3.7's streaming RPC if the endpoint supports it, and paginated ranges
	// otherwise.
	for _, stream := range []bool{false, true} {
		t.Run(fmt.Sprintf("RangeStream=%v", stream), func(t *testing.T) {
			gates.SetFeatureGateDuringTest(t, utilfeature.DefaultFeatureGate,
				features.EtcdRangeStream, stream)
			runCase(t, "List", func(t *testing.T, s *subject) {
				k8stests.RunTestList(s.ctx, t, s, s.compact, false, s.lists)
			})
			runCase(t, "ConsistentList", func(t *testing.T, s *subject) {
				k8stests.RunTestConsistentList(s.ctx, t, s, s.advance, false, true, false)
			})
		})
	}
}

func TestCompaction(t *testing.T) {
	runCase(t, "CompactRevision", func(t *testing.T, s *subject) {
		k8stests.RunTestCompactRevision(s.ctx, t, s, s.advance, s.compact)
	})
	runCase(t, "ListInconsistentContinuation", func(t *testing.T, s *subject) {
		k8stests.RunTestListInconsistentContinuation(s.ctx, t, s, s.compact)
	})
}

func TestWatches(t *testing.T) {
	runCase(t, "Watch", func(t *testing.T, s *subject) { k8stests.RunTestWatch(s.ctx, t, s) })
	runCase(t, "ClusterScopedWatch", func(t *testing.T, s *subject) {
		k8stests.RunTestClusterScopedWatch(s.ctx, t, s)
	})
	runCase(t, "NamespaceScopedWatch", func(t *testing.T, s *subject) {
		k8stests.RunTestNamespaceScopedWatch(s.ctx, t, s)
	})
	runCase(t, "DeleteTriggerWatch", func(t *testing.T, s *subject) {
		k8stests.RunTestDeleteTriggerWatch(s.ctx, t, s)
	})
	runCase(t, "WatchFromZero", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchFromZero(s.ctx, t, s, s.compact)
	})
	runCase(t, "WatchFromNonZero", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchFromNonZero(s.ctx, t, s)
	})
	runCase(t, "DelayedWatchDelivery", func(t *testing.T, s *subject) {
		k8stests.RunTestDelayedWatchDelivery(s.ctx, t, s)
	})
	runCase(t, "WatchError", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchError(s.ctx, t, s)
	})
	runCase(t, "WatchErrorIsBlockingFurtherEvents", func(t *testing.T, s *subject) {
		k8stests.RunWatchErrorIsBlockingFurtherEvents(s.ctx, t, s)
	})
	runCase(t, "WatchContextCancel", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchContextCancel(s.ctx, t, s)
	})
	runCase(t, "WatcherTimeout", func(t *testing.T, s *subject) {
		k8stests.RunTestWatcherTimeout(s.ctx, t, s)
	})
	runCase(t, "WatchDeleteEventObjectHaveLatestRV", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchDeleteEventObjectHaveLatestRV(s.ctx, t, s, true, false, nil)
	})
	runCase(t, "WatchWithoutPrevKV", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchDeleteEventObjectHaveLatestRV(s.ctx, t, s, true, true, nil)
	})
	runCase(t, "WatchInitializationSignal", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchInitializationSignal(s.ctx, t, s)
	})
	runCase(t, "WatchDispatchBookmarkEvents", func(t *testing.T, s *subject) {
		k8stests.RunTestWatchDispatchBookmarkEvents(s.ctx, t, s, false)
	})
	runCase(t, "SendInitialEventsBackwardCompatibility", func(t *testing.T, s *subject) {
		k8stests.RunSendInitialEventsBackwardCompatibility(s.ctx, t, s)
	})
	runCase(t, "WatchSemanticInitialEventsExtended", func(t *testing.T, s *subject) {
		k8stests.RunWatchSemanticInitialEventsExtended(s.ctx, t, s)
	})
	runCase(t, "WatchListMatchSingle", func(t *testing.T, s *subject) {
		k8stests.RunWatchListMatchSingle(s.ctx, t, s)
	})
	// Requires the endpoint to send an unsolicited progress notification within 30 s.
	runCase(t, "ProgressNotify", func(t *testing.T, s *subject) {
		k8stests.RunOptionalTestProgressNotify(s.ctx, t, s, s.advance)
	})
}
