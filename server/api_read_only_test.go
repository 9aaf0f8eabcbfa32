package server

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

func TestReadOnlyAPITransactionsConflictOnlyOnce(t *testing.T) {
	t.Parallel()
	var many []string
	for i := range 3000 {
		many = append(many, fmt.Sprintf("k%02d/%030d", i%3, i))
	}
	for name, keys := range map[string][]string{
		"few": {"k00", "k02"}, "many": many,
		"long": {"k00" + strings.Repeat("\xff", 5000), "k02" + strings.Repeat("x", 5000)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, c := apiNode(t)
			r.split(t, 3)
			commit := func(after *apipb.Error, other string, writes ...*apipb.Write) *apipb.Error {
				c.write(putOf(keys[0], "changed"), putOf("z", "changed"))
				_, err := c.Commit(t.Context(), &apipb.CommitRequest{
					Snapshot: after.Snapshot, RetryToken: after.RetryToken, Writes: writes,
					ReadKeys: append(keysOf(keys...), []byte(other)),
				})
				return apiError(err)
			}
			_, old := c.get("k00")
			first := commit(&apipb.Error{Snapshot: old}, keys[0])
			if first.GetSnapshot() <= old || len(first.RetryToken) > 4<<10 {
				t.Fatalf("the first attempt: %v", first)
			}
			if e := commit(first, keys[0]); e != nil {
				t.Errorf("at the verified snapshot: %v", e)
			}
			if e := commit(first, "z"); e.GetSnapshot() <= first.Snapshot {
				t.Errorf("with a key that was not verified: %v", e)
			}
			if e := commit(commit(commit(first, "z"), "a"), "p"); e != nil {
				t.Errorf("the fourth attempt with unrelated keys: %v", e)
			}
			if token, _ := base64.RawURLEncoding.DecodeString(first.RetryToken); token[0] != 0 {
				t.Error("the token has the ticket of a reservation")
			}
			for what, e := range map[string]*apipb.Error{
				"a write":          commit(first, keys[0], putOf("out", "")),
				"another snapshot": commit(&apipb.Error{Snapshot: old, RetryToken: first.RetryToken}, keys[0]),
			} {
				if e.GetCode() != apipb.Code_CONFLICT || e.Snapshot != 0 {
					t.Errorf("with %s: %v", what, e)
				}
			}
		})
	}
}
