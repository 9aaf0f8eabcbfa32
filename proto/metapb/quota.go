package metapb

// FilledByHistory reports whether the live data is below 80% of the quota. If the prefix is full
// nevertheless, or nearly, deleting is no remedy.
func (q *QuotaState) FilledByHistory() bool {
	return q.GetSizeBytes()-q.GetHistoryBytes() < q.GetLimitBytes()-q.GetLimitBytes()/5
}
