package kv

import "strconv"

// Sum returns a counter's value after an addition. Both arguments are decimal integers, except that
// a nil value counts as 0. ok is false if one is not, or if the sum overflows int64.
func Sum(value, delta []byte) (sum []byte, ok bool) {
	var n int64
	d, err := strconv.ParseInt(string(delta), 10, 64)
	if err == nil && value != nil {
		n, err = strconv.ParseInt(string(value), 10, 64)
	}
	if err != nil || (n+d > n) != (d > 0) {
		return nil, false
	}
	return strconv.AppendInt(nil, n+d, 10), true
}
