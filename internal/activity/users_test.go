package activity

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// send counts n requests of a user, of which every second one fails.
func (f *fixture) send(c *Client, user string, n int) {
	c.Identify(user, "")
	put := f.Operation("put", true)
	for i := range n {
		c.Begin(1, put)
		c.Received(100)
		c.Sent(10)
		put.Count(c, time.Millisecond, i%2 == 0)
		c.End(1)
	}
}

func TestAUsersRatesDoNotDependOnHowLongConnectionsLast(t *testing.T) {
	t.Parallel()
	const seconds = 15
	for _, lifetime := range []int{1, 3, 7, seconds, 2 * seconds} {
		f := newFixture()
		var c *Client
		for s := 1; s <= seconds; s++ {
			if c == nil {
				c = f.Connect(Origin{Protocol: APIHTTP, Address: fmt.Sprint("a:", s)})
			}
			f.send(c, "ann", 10)
			if f.now += time.Second; s%lifetime == 0 || s == seconds && lifetime < seconds {
				c.Close()
				c = nil
			}
			if f.now%tickEvery == 0 {
				f.tick()
			}
		}
		want := &activitypb.UserTraffic{
			User: "ann", RequestsPerSecond: 10, ErrorsPerSecond: 5,
			BytesInPerSecond: 1000, BytesOutPerSecond: 100,
		}
		if c != nil {
			want.Connections = 1
		}
		reply, _ := f.Clients(t.Context(), &activitypb.ClientsRequest{})
		for _, got := range [][]*activitypb.UserTraffic{reply.Users, f.Users()} {
			if len(got) != 1 || !proto.Equal(got[0], want) {
				t.Errorf("connections of %d s: got %v, want %v", lifetime, got, want)
			}
		}
		c.Close()
		f.step()
		f.step()
		if got := f.Users(); len(got) > 0 {
			t.Errorf("connections of %d s: a user who has left is still listed: %v", lifetime, got)
		}
	}
}

func TestClosedConnectionsAreBoundedAndPrivate(t *testing.T) {
	t.Parallel()
	f := newFixture()
	const users = 5000
	for i := range users {
		c := f.Connect(Origin{Protocol: APIHTTP, Address: "a:1"})
		f.send(c, fmt.Sprint("user", i), 1)
		c.Close()
	}
	all, total := f.Users(), 0.0
	for _, u := range all {
		total += u.RequestsPerSecond
	}
	if len(all) >= users || total != users {
		t.Errorf("%d entries have %v requests, want fewer entries with all %d", len(all), total, users)
	}
	f.permissions = func(context.Context) *access.Set {
		return access.KeyspaceUser("user7", "k", true, nil)
	}
	reply, _ := f.Clients(t.Context(), &activitypb.ClientsRequest{})
	if got := reply.Users; len(got) != 1 || got[0].User != "user7" || got[0].RequestsPerSecond != 1 {
		t.Errorf("user7 sees %d users, want only their own request", len(got))
	}
}
