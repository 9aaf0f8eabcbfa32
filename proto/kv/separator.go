package kv

// Separator returns the shortest prefix of high that is above low. It returns all of high if no
// prefix is, or if high is not a user key.
//
// Ranges are split at separators instead of at keys, because every user who may write to a range
// sees its boundaries, even without permission to read its keys.
func Separator(low, high []byte) []byte {
	if len(high) == 0 || high[0] != UserPrefix {
		return high
	}
	for i := range high {
		if i == len(low) || low[i] < high[i] {
			return high[:i+1]
		} else if low[i] > high[i] {
			break
		}
	}
	return high
}
