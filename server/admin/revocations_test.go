package admin

import (
	"bytes"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

func TestRevocationsSpareTheKeysOfNodes(t *testing.T) {
	keys := func(letters string) [][]byte { return bytes.Split([]byte(letters), nil) }
	for _, c := range []struct {
		add, want string
		down      bool
		failures  int
	}{
		{"u", "u", false, 0},
		{"u", "u", true, 0},
		{"u2", "u", false, 1},
		{"1u2", "u", false, 2},
		{"1u2", "", true, 2},
	} {
		replies := []*adminpb.RevokedKeysReply{{OwnKeys: keys("1")}, {OwnKeys: keys("2")}}
		if c.down {
			replies[1] = &adminpb.RevokedKeysReply{Failures: []string{"down"}}
		}
		rest, failures := withoutNodeKeys(keys(c.add), []ids.NodeID{1, 2}, replies)
		if string(bytes.Join(rest, nil)) != c.want || len(failures) != c.failures {
			t.Errorf("%+v: got %q, %q", c, rest, failures)
		}
	}
}
