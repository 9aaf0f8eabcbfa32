package api

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// internalKey validates a caller's key, and returns its internal key.
func internalKey(key []byte) ([]byte, error) {
	switch {
	case len(key) == 0:
		return nil, invalidf("a key is empty or missing: keys have at least one byte")
	case len(key) > kv.MaxKeyBytes:
		return nil, tooLargef("a key has %d bytes, the limit is %d", len(key), kv.MaxKeyBytes)
	}
	return kv.UserKey(make([]byte, 0, len(key)+1), key), nil
}

// boundsOf returns the bounds of a span as the client takes them: an empty end is unbounded.
func boundsOf(s *apipb.Span) (start, end []byte) {
	start = slices.MaxFunc([][]byte{s.GetStart(), s.GetPrefix()}, bytes.Compare)
	end = earlierEnd(s.GetEnd(), client.PrefixEnd(s.GetPrefix()))
	if len(end) > 0 && bytes.Compare(start, end) > 0 {
		end = start
	}
	return start, end
}

func earlierEnd(a, b []byte) []byte {
	if len(a) == 0 || len(b) > 0 && bytes.Compare(b, a) < 0 {
		return b
	}
	return a
}

// internalSpan validates a caller's span, and returns its internal keys.
func internalSpan(s *apipb.Span) (kv.Check, error) {
	start, end := boundsOf(s)
	if n := max(len(start), len(end)); n > kv.MaxKeyBytes+1 { // the successor of the longest key
		return kv.Check{}, tooLargef("the bound of a span has %d bytes, the limit is %d", n, kv.MaxKeyBytes+1)
	}
	span := kv.Check{Key: kv.UserKey(nil, start), End: []byte{kv.EndPrefix}}
	if len(end) > 0 {
		span.End = kv.UserKey(nil, end)
	}
	return span, nil
}

// checksOf validates keys and spans, and returns them with internal keys.
func checksOf(keys [][]byte, spans []*apipb.Span) (checks []kv.Check, err error) {
	checks = make([]kv.Check, len(keys)+len(spans))
	for i := 0; i < len(keys) && err == nil; i++ {
		checks[i].Key, err = internalKey(keys[i])
	}
	for i := 0; i < len(spans) && err == nil; i++ {
		checks[len(keys)+i], err = internalSpan(spans[i])
	}
	return checks, err
}
