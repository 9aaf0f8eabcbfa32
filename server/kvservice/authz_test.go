package kvservice

import (
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// carries returns the request fields that hold keys for a verb.
func carries(v kv.Verb) []string {
	return map[kv.Keys][]string{
		kv.OneKey: {"Key"}, kv.Span: {"Key", "End"}, kv.KeyAndSpan: {"Key", "End"},
		kv.KeysOfOps: {"Key", "Op", "Anchor", "Check", "Others"}, kv.KeyAndChecks: {"Key", "Check"},
		kv.SpanAndChecks: {"Key", "End", "Check"},
	}[v.Keys()]
}

// validRequest returns a valid request with a key in every field that can hold one.
func validRequest(v kv.Verb) *kv.Request {
	user := func(s string) []byte { return append([]byte{kv.UserPrefix}, s...) }
	r := &kv.Request{Verb: v, Key: user("k")}
	if slices.Contains(carries(v), "End") {
		r.End = user("x")
	}
	if slices.Contains(carries(v), "Op") {
		r.Ops = []kv.Op{{Key: user("a")}, {Key: user("b")}}
	}
	if slices.Contains(carries(v), "Anchor") {
		r.Anchor = user("a")
	}
	if slices.Contains(carries(v), "Others") {
		r.Others = [][]byte{user("o")}
	}
	if slices.Contains(carries(v), "Check") {
		r.Checks = []kv.Check{{Key: user("c")}, {Key: user("d"), End: user("e")}}
	}
	return r
}

// Nested keys must not bypass the check. For every verb, every key field is tried with keys that
// are not user keys: system keys, node-local keys and the empty key.
func TestEveryKeyOfEveryVerbIsChecked(t *testing.T) {
	t.Parallel()
	foreign := [][]byte{
		{kv.SystemPrefix}, {kv.SystemPrefix, 0xff}, {0}, {1, 2}, {0xff}, {},
		kv.KeyspaceHead("default"),
	}
	for _, v := range userVerbs() {
		if bad := authorize(validRequest(v), nil, nil); bad != nil {
			t.Errorf("%v was rejected: %s", v, bad.Message)
		}
		for _, k := range foreign {
			for _, place := range places(v) {
				r := validRequest(v)
				*place.of(r) = k
				optional := len(k) == 0 && (v.Keys() == kv.KeysOfOps && place.name == "Key" ||
					(v.Keys() == kv.KeyAndSpan || v.Keys() == kv.SpanAndChecks) && place.name == "End" ||
					place.name == "Anchor" || place.name == "end of a check")
				if authorize(r, nil, nil) == nil && !optional {
					t.Errorf("%v accepts %x as %s", v, k, place.name)
				}
			}
		}
	}
}

type place struct {
	name string
	of   func(*kv.Request) *[]byte
}

func places(v kv.Verb) (all []place) {
	for _, name := range carries(v) {
		switch name {
		case "Key":
			all = append(all, place{name, func(r *kv.Request) *[]byte { return &r.Key }})
		case "End":
			all = append(all, place{name, func(r *kv.Request) *[]byte { return &r.End }})
		case "Anchor":
			all = append(all, place{name, func(r *kv.Request) *[]byte { return &r.Anchor }})
		case "Others":
			all = append(all, place{name, func(r *kv.Request) *[]byte { return &r.Others[0] }})
		case "Check":
			for i := range validRequest(v).Checks {
				all = append(all, place{fmt.Sprint("key of check ", i),
					func(r *kv.Request) *[]byte { return &r.Checks[i].Key }})
			}
			all = append(all, place{"end of a check",
				func(r *kv.Request) *[]byte { return &r.Checks[1].End }})
		case "Op":
			for i := range validRequest(v).Ops {
				all = append(all, place{fmt.Sprint("key of operation ", i),
					func(r *kv.Request) *[]byte { return &r.Ops[i].Key }})
			}
		}
	}
	return all
}

// A new request field that can hold a key must be checked too.
func TestEveryFieldThatCouldBringAKeyIsKnown(t *testing.T) {
	t.Parallel()
	known := []string{
		"Request.Key", "Request.End", "Request.Value", "Request.Expected", "Request.Ops",
		"Op.Key", "Op.Value", "Op.Expected", "Request.Anchor", "Request.Checks", "Check.Key", "Request.Others",
		"Check.End", "Request.Trace", "Request.Memory", "Request.Stamps",
		"Request.Delimiter", // only omits rows of the span that Key and End give
	}
	for _, typ := range []reflect.Type{
		reflect.TypeFor[kv.Request](), reflect.TypeFor[kv.Op](), reflect.TypeFor[kv.Check](),
	} {
		for f := range typ.Fields() {
			switch f.Type.Kind() {
			case reflect.Slice, reflect.String, reflect.Map, reflect.Pointer, reflect.Interface:
				if name := typ.Name() + "." + f.Name; !slices.Contains(known, name) {
					t.Errorf("%s is new: can it hold a key? See inspection.request", name)
				}
			}
		}
	}
}
