// Package downsample shortens a sequence by merging its light neighbours, so that the heavy items
// keep their identity. Heat maps use it to bound their rows.
package downsample

// searchSteps is the precision of the search for a group's maximum weight, in bits.
const searchSteps = 24

// Groups divides a sequence into at most limit groups of consecutive items, and returns the index
// at which each group ends. It minimizes the weight of the heaviest group of several items. Weights
// must not be negative.
//
// An item for which begins returns true starts a new group, even if that exceeds the limit.
func Groups(weights []float64, limit int, begins func(i int) bool) []int {
	if len(weights) <= limit {
		return pack(weights, -1, begins, nil)
	}
	low, high := 0.0, 0.0
	for _, w := range weights {
		high += w
	}
	var ends []int
	for range searchSteps {
		middle := (low + high) / 2
		if ends = pack(weights, middle, begins, ends[:0]); len(ends) <= limit {
			high = middle
		} else {
			low = middle
		}
	}
	return pack(weights, high, begins, ends[:0])
}

// pack appends the ends of the longest groups that weigh at most capacity, or have a single item.
func pack(weights []float64, capacity float64, begins func(int) bool, ends []int) []int {
	sum := 0.0
	for i, w := range weights {
		if i > 0 && (sum+w > capacity || begins(i)) {
			ends, sum = append(ends, i), 0
		}
		sum += w
	}
	if len(weights) > 0 {
		ends = append(ends, len(weights))
	}
	return ends
}
