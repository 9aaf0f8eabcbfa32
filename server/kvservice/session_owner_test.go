package kvservice

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestNoDamageToASessionRowRemovesItsOwner(t *testing.T) {
	t.Parallel()
	row, err := proto.Marshal(&metapb.Session{Owner: "ann"})
	if err != nil {
		t.Fatal(err)
	}
	stranger := &access.Set{}
	for n := 1; n <= len(row); n++ {
		if AuthorizeSession(1, row[:n], stranger) == nil {
			t.Errorf("another user may use the session %q", row[:n])
		}
	}
	if refusal := AuthorizeSession(1, nil, stranger); refusal != nil {
		t.Errorf("a session that has ended is refused: %s", refusal.Message)
	}
}
