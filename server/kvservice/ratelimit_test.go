package kvservice

import (
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestStreamsOfOneUserShareARateLimit(t *testing.T) {
	t.Parallel()
	const limit = 1000
	k := New(Config{UserRate: limit})
	users := []string{"ann", "ann", "bob", "", ""}
	var streams []*stream
	for _, user := range users {
		streams = append(streams, &stream{k: k, charged: k.port.Connect(user)})
	}
	served, now := map[string]int{}, time.Unix(1, 0)
	for range 10 * limit {
		now = now.Add(time.Second / (10 * limit))
		for i, a := range streams {
			switch bad := a.refuseRate(&kv.Request{Verb: kv.VerbPut}, now); {
			case bad == nil:
				served[users[i]]++
			case bad.RetryAfterMillis == 0 || !strings.Contains(bad.Message, "--user-rate"):
				t.Fatalf("%+v", bad)
			case a.refuseRate(&kv.Request{Verb: kv.VerbKeepAlive}, now) != nil,
				a.refuseRate(&kv.Request{Verb: kv.VerbDecide}, now) != nil:
				t.Fatal("a keep-alive or commit decision was rate limited")
			}
		}
	}
	for user, want := range map[string]int{"ann": limit, "bob": limit, "": 2 * limit} {
		if n := served[user]; n < want || n > want*11/10 {
			t.Errorf("%q got %d requests in a second, want %d", user, n, want)
		}
	}
}
