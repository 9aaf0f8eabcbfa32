package canary

// Planted bugs in the public API's request IDs.
const (
	// the request record is written without a condition, so a duplicate is applied again
	RequestRecordBlind Bug = "request-record-blind"
	// a failure is reported without a record, so a late duplicate may still be applied
	RequestFailureUnrecorded Bug = "request-failure-unrecorded"
	// a record only has to be absent, so a duplicate is applied once the record has expired
	RequestOutlivesRecord Bug = "request-outlives-record"
	// a record answers any request with its ID
	RequestDigestIgnored Bug = "request-digest-ignored"
	// all users share one space of request IDs
	RequestIDsShared Bug = "request-ids-shared"
	// a new leader accepts a request with a single-use ID that an earlier one has aborted
	SingleUseForgetsAborts Bug = "single-use-forgets-aborts"
	// a request with a single-use ID is applied again while its first write is in flight
	SingleUseMissesInFlight Bug = "single-use-misses-in-flight"
)

func apiBugs() []Bug {
	return []Bug{
		RequestRecordBlind, RequestFailureUnrecorded, RequestOutlivesRecord, RequestDigestIgnored,
		RequestIDsShared, SingleUseForgetsAborts, SingleUseMissesInFlight,
	}
}
