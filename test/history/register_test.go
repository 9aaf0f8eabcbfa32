package history

import (
	"testing"
	"time"
)

func TestRegister(t *testing.T) {
	t.Parallel()
	put := func(value string) Access { return Access{Verb: Put, New: value} }
	get := func(value string) Access { return Access{Verb: Get, Value: value} }
	lost := Access{Verb: Put, New: "1", Unknown: true}
	ttl := Access{Verb: Put, New: "1", Expires: true}
	swap := func(old string) Access { return Access{Verb: Swap, Old: old, New: "3", Swapped: true} }
	failed := func(old, found string) Access { return Access{Verb: Swap, Old: old, New: "3", Value: found} }
	for name, c := range map[string]struct {
		inTurn []Access
		valid  bool
	}{
		"in order":                      {[]Access{put("1"), get("1"), put(""), get("")}, true},
		"stale":                         {[]Access{put("1"), get("")}, false},
		"never written":                 {[]Access{get("7")}, false},
		"unknown, seen later":           {[]Access{lost, get(""), get("1")}, true},
		"unknown, seen, then gone":      {[]Access{lost, get("1"), get("")}, false},
		"unknown swap without effect":   {[]Access{put("1"), {Verb: Swap, Old: "2", Unknown: true}, get("1")}, true},
		"swapped from another value":    {[]Access{put("1"), swap("2")}, false},
		"swap fails despite a match":    {[]Access{put("1"), failed("1", "1")}, false},
		"swap fails on a mismatch":      {[]Access{put("1"), failed("2", "1"), get("1")}, true},
		"expires":                       {[]Access{ttl, get("1"), get("")}, true},
		"returns after its expiry":      {[]Access{ttl, get(""), get("1")}, false},
		"swapped after its expiry":      {[]Access{ttl, get(""), swap("1")}, false},
		"created after its expiry":      {[]Access{ttl, swap(""), get("3")}, true},
		"expires though it lost a TTL":  {[]Access{ttl, put("2"), get("")}, false},
		"returns after a swap saw none": {[]Access{ttl, failed("1", ""), get("1")}, false},
	} {
		var r Register
		for i, a := range c.inTurn {
			a.Call, a.Return = time.Duration(2*i), time.Duration(2*i+1)
			r.Add(a)
		}
		if err := r.Check(); (err == nil) != c.valid {
			t.Errorf("%s: %v", name, err)
		}
	}
}
