package kvservice

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestEveryCodeIsCountedUnderItsName(t *testing.T) {
	t.Parallel()
	for c := kv.Code(0); !strings.HasPrefix(c.String(), "code("); c++ {
		k := New(Config{})
		p := pending{stream: &stream{k: k}, request: &kv.Request{Verb: kv.VerbPut}}
		p.record(&kv.Response{Code: c})
		if got := k.Requests()[0].Codes; got[c] != 1 {
			t.Errorf("%v is counted as %v", c, got)
		}
	}
}
