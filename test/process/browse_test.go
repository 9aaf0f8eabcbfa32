package process

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/ops/browse"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// browsed is one store, as one user sees it.
type browsed struct {
	*testing.T
	b        *browse.Browser
	keyspace string
}

func (s browsed) check(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s browsed) open(stale bool) *browse.Store {
	store, err := s.b.Open(s.Context(), s.keyspace, stale)
	s.check(err)
	return store
}

func (s browsed) get(key string) browse.Entry {
	e, err := s.open(false).Get(s.Context(), []byte(key))
	s.check(err)
	return e
}

// write applies w to the key's current version.
func (s browsed) write(key string, w browse.Write) {
	s.Helper()
	w.Key, w.Expect = []byte(key), s.get(key).Version
	_, err := s.open(false).Write(s.Context(), w)
	s.check(err)
}

func (s browsed) list(prefix string, stale bool) (names []string) {
	for from := []byte(prefix); ; {
		items, next, err := s.open(stale).List(s.Context(), []byte(prefix), from)
		s.check(err)
		for _, item := range items {
			names = append(names, string(item.Key[len(prefix):]))
		}
		if from = next; len(next) == 0 {
			return names
		}
	}
}

func (s browsed) checkListing(dir string, stale ...bool) {
	var many []string
	for i := range 105 {
		many = append(many, fmt.Sprintf("%03d", i))
		s.write(dir+"many/"+many[i], browse.Write{})
	}
	for _, name := range []string{"", "many", "many0", "\xff/\xff", "\xff\xff"} {
		s.write(dir+name, browse.Write{})
	}
	for _, stale := range stale {
		want := []string{"", "many", "many/", "many0", "\xff/", "\xff\xff"}
		if got := s.list(dir, stale); !slices.Equal(got, want) {
			s.Errorf("stale %v: listed %q, want %q", stale, got, want)
		}
		if got := s.list(dir+"many/", stale); !slices.Equal(got, many) {
			s.Errorf("stale %v: the pages have %q", stale, got)
		}
	}
}

func (s browsed) checkHistory(key string) {
	const binary = "a\r\n\xff\x00"
	for _, w := range []browse.Write{
		{Value: []byte(binary)}, {Value: []byte("b")}, {Delete: true}, {Value: []byte("c")}, {Delete: true},
	} {
		s.write(key, w)
	}
	versions, more, err := s.open(false).History(s.Context(), []byte(key), 0)
	s.check(err)
	var got []string
	for _, e := range versions {
		got = append(got, fmt.Sprint(e.Absent, " ", string(e.Value)))
	}
	if want := []string{"true ", "false c", "true ", "false b", "false " + binary}; !slices.Equal(got, want) || more {
		s.Fatalf("the history is %q, more %v", got, more)
	}
	s.write(key, browse.Write{RestoreAt: versions[4].ReadAt})
	old := versions[1].Version
	for _, w := range []browse.Write{{}, {Expect: old}, {Expect: old, Delete: true}} {
		w.Key = []byte(key)
		if _, err := s.open(false).Write(s.Context(), w); !errors.Is(err, client.ErrConflict) {
			s.Errorf("%+v: %v, want a conflict", w, err)
		}
	}
	if e := s.get(key); string(e.Value) != binary {
		s.Errorf("restored %q", e.Value)
	}
	done := errors.New("done")
	err = s.open(false).Follow(s.Context(), nil, func(changes []browse.Entry, _ int) error {
		if len(changes) == 0 {
			s.write(key, browse.Write{Delete: true})
		} else if e := changes[0]; string(e.Key) == key && e.Absent {
			return done
		}
		return nil
	})
	if err != done {
		s.Errorf("following changes: %v", err)
	}
}

// A repeated write finds the key unchanged, but not one with another value or lifetime.
func (s browsed) checkRepeatedWrites(key string) {
	a, b := []byte("a"), []byte("b")
	steps := [][]browse.Write{ // a write, and those that must conflict with its result
		{{Value: a}, {Value: b}}, {{Value: b}, {Value: a}, {Delete: true}}, {{Delete: true}, {}},
	}
	if s.keyspace == "" {
		steps = append(steps,
			[]browse.Write{{Value: a, TTL: time.Hour}, {Value: a}, {Value: a, TTL: time.Minute}},
			[]browse.Write{{Value: b}, {Value: b, Detach: true}},
			[]browse.Write{{Value: b, Detach: true}, {Value: b, TTL: time.Hour}})
	}
	for _, step := range steps {
		expect := s.get(key).Version
		s.write(key, step[0])
		for i, w := range step {
			w.Key, w.Expect = []byte(key), expect
			_, err := s.open(false).Write(s.Context(), w)
			if !errors.Is(err, client.ErrConflict) || errors.Is(err, browse.ErrUnchanged) != (i == 0) {
				s.Errorf("%+v after %+v: %v", w, step[0], err)
			}
		}
	}
}

func TestBrowsingWithTheCallersPermissions(t *testing.T) {
	long(t)
	dir := filepath.Join(t.TempDir(), "certs")
	c := newCluster(t, 1, "--certs", dir, "--etcd", testport.Draw(t, 1)[0])
	c.KillOnCleanup()
	for _, line := range []string{
		"cert create-ca", "cert node 127.0.0.1", "cert client root", "cert client ann", "health --wait 60s",
		"etcd create orders", "etcd create other", "put secret/k v", "access grant ann read,write app/ann/",
		"access grant ann read,write --keyspace orders",
	} {
		if strings.HasPrefix(line, "health") {
			c.Nodes[0].Start()
		}
		if r := c.Flotilla(append(strings.Fields(line), "--certs", dir, "--user", "root")...); r.Code != 0 {
			t.Fatalf("%s: %s", line, r.Stderr)
		}
	}
	clients := map[string]*client.Client{}
	for _, user := range []string{"root", "ann"} {
		cl, err := client.Open(t.Context(), c.Endpoints(), client.WithCertificate(dir, user))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = cl.Close() })
		clients[user] = cl
		for _, space := range []string{"", "orders"} {
			t.Run(user+" "+space, func(t *testing.T) {
				s := browsed{t, browse.New(cl), space}
				// A restricted user's stale reads of native keys are older than this test.
				s.checkListing("app/"+user+"/l/", false, user == "root" || space != "")
				s.checkHistory("app/" + user + "/h\xff")
				s.checkRepeatedWrites("app/" + user + "/r")
			})
		}
	}
	ann := browsed{t, browse.New(clients["ann"]), ""}
	got := slices.Concat(ann.list("", false), ann.list("app/", false))
	if !slices.Equal(got, []string{"app/", "ann/"}) {
		t.Errorf("ann sees %q", got)
	}
	if got, err := ann.b.Keyspaces(t.Context(), true); !slices.Equal(got, []string{"orders"}) {
		t.Errorf("ann sees the keyspaces %q: %v", got, err)
	}
	_, err := ann.open(false).Write(t.Context(), browse.Write{Key: []byte("secret/new")})
	if err == nil || !strings.HasPrefix(err.Error(), `write "secret/new": `) {
		t.Errorf("the error should name what ann did: %v", err)
	}
	checkBindingsAreKept(browsed{t, browse.New(clients["root"]), ""}, clients["root"])
	checkEditedLockIsReleased(ann, clients["root"])
	checkLocks(ann, clients["root"], clients["ann"])
	checkStuckLocks(ann, clients["root"], clients["ann"])
}

// checkStuckLocks checks that a finding names only a lock that the caller may read.
func checkStuckLocks(s browsed, root, ann *client.Client) {
	names := []string{"secret/stuck", "app/ann/stuck"} // the secret one is stuck first
	for _, name := range names {
		for i := range 2 {
			session, err := root.NewSession(s.Context(), time.Minute)
			s.check(err)
			mutex := recipes.NewMutex(root, []byte(name))
			if i == 0 {
				_, err = mutex.Lock(s.Context(), session)
				s.check(err)
			} else {
				go func() { _, _ = mutex.Lock(s.Context(), session) }()
			}
		}
	}
	findings := func(cl *client.Client) string {
		report, err := observe.ListLocks(s.Context(), cl, browse.New(cl), nil)
		s.check(err)
		return fmt.Sprint(report.Findings)
	}
	wait.For(s.T, "both locks to be stuck", func() bool {
		text := findings(root)
		return strings.Contains(text, names[0]) && strings.Contains(text, names[1])
	})
	if text := findings(ann); strings.Contains(text, "secret") || !strings.Contains(text, names[1]) {
		s.Errorf("ann sees %s", text)
	}
	top, err := observe.New(ann).Top(s.Context(), observe.TopOptions{Locks: true})
	if err == nil {
		s.Errorf("ann sees %+v", top)
	}
}

func (s browsed) etcd(cl *client.Client, request, response proto.Message) {
	_, err := keyspaces.Call(s.Context(), cl, &kv.Request{
		Verb: kv.VerbRun, Key: kv.KeyspaceHead("orders"), Value: keyspace.Encode(request),
	}, response)
	s.check(err)
}

func checkBindingsAreKept(s browsed, cl *client.Client) {
	session, err := cl.NewSession(s.Context(), time.Minute)
	s.check(err)
	s.etcd(cl, &pb.LeaseGrantRequest{ID: 7, TTL: 600}, &pb.LeaseGrantResponse{})
	space := browsed{s.T, s.b, "orders"}
	for _, detach := range []bool{false, true} {
		key := fmt.Sprint("bound/", detach)
		_, err = session.Put(s.Context(), []byte(key), nil)
		s.check(err)
		_, err = cl.PutWith(s.Context(), []byte("ttl"), nil, client.TTL(time.Hour))
		s.check(err)
		s.etcd(cl, &pb.PutRequest{Key: []byte(key), Lease: 7}, &pb.PutResponse{})
		expires, edit := s.get("ttl").Expires, browse.Write{Value: []byte("edited"), Detach: detach}
		s.write(key, edit)
		s.write("ttl", edit)
		space.write(key, edit)
		if s.get("ttl").Expires.Equal(expires) == detach || (space.get(key).Lease == 7) == detach {
			s.Errorf("detach %v: %+v, %+v", detach, s.get("ttl"), space.get(key))
		}
	}
	for store, key := range map[browsed]string{s: "bound/false", space: "bound/true"} {
		w := browse.Write{Key: []byte(key), Expect: store.get(key).Version, TTL: time.Hour}
		if _, err := store.open(false).Write(s.Context(), w); !errors.Is(err, client.ErrInvalid) {
			s.Errorf("a TTL for %s in keyspace %q: %v", key, store.keyspace, err)
		}
	}
	s.check(session.End(s.Context()))
	if !s.get("bound/false").Absent || s.get("bound/true").Absent {
		s.Error("only the key that kept its session must end with it")
	}
}

// An edit would take the lock from its holder.
func checkEditedLockIsReleased(s browsed, root *client.Client) {
	session, err := root.NewSession(s.Context(), time.Minute)
	s.check(err)
	_, err = recipes.NewMutex(root, []byte("app/ann/edited")).Lock(s.Context(), session)
	s.check(err)
	key := "app/ann/edited/line/"
	key += s.list(key, false)[0] // the ticket
	key += s.list(key, false)[0]
	keys := []string{key, "app/ann/attached"}
	_, err = session.Put(s.Context(), []byte(keys[1]), nil)
	s.check(err)
	for _, key := range keys {
		if _, err := s.open(false).Write(s.Context(), browse.Write{
			Key: []byte(key), Value: []byte("edited"), Expect: s.get(key).Version,
		}); !errors.Is(err, client.ErrInvalid) {
			s.Errorf("an edit of %s returned %v", key, err)
		}
	}
	s.check(session.End(s.Context()))
	for _, key := range keys {
		if !s.get(key).Absent {
			s.Errorf("%s has outlived its session", key)
		}
	}
}

func checkLocks(s browsed, root, ann *client.Client) {
	session, err := root.NewSession(s.Context(), time.Minute, client.WithSessionName("worker"))
	s.check(err)
	_, err = recipes.NewMutex(root, []byte("secret/lock")).Lock(s.Context(), session)
	s.check(err)
	_, err = recipes.NewElection(root, []byte("app/ann/leader")).Campaign(s.Context(), session, []byte("\x1b"))
	s.check(err)
	for _, lease := range []int64{0xc, 0xb, 0xa} { // the queue's order is not that of the keys
		s.etcd(root, &pb.LeaseGrantRequest{ID: lease, TTL: 600}, &pb.LeaseGrantResponse{})
		s.etcd(root, &pb.PutRequest{Key: fmt.Appendf(nil, "mutex/%x", lease), Lease: lease}, &pb.PutResponse{})
	}
	time.Sleep(300 * time.Millisecond) // a wait that must not count as holding
	released := time.Now()
	s.etcd(root, &pb.LeaseRevokeRequest{ID: 0xc}, &pb.LeaseRevokeResponse{})
	shared := []string{`election "app/ann/leader" worker \x1b 0`, `lock etcd orders "mutex" b  1`}
	for cl, want := range map[*client.Client][]string{
		ann: shared, root: {shared[0], `lock "secret/lock" worker  0`, shared[1]},
	} {
		ctx, cancel := context.WithTimeout(s.Context(), time.Minute)
		report, err := observe.ListLocks(ctx, cl, browse.New(cl), nil)
		cancel()
		s.check(err)
		var got []string
		for _, l := range report.Locks {
			who := l.Holder.Name
			if l.Keyspace != "" {
				who = l.Holder.Session
				if l.HeldSeconds > time.Since(released).Seconds()+0.1 || cl == root && l.HeldSeconds == 0 {
					s.Errorf("the etcd lock has been held for %v s", l.HeldSeconds)
				}
			}
			got = append(got, fmt.Sprint(l.Kind, " ", l.Label, " ", who, " ", l.Value, " ", l.Waiting))
		}
		if slices.Sort(got); !slices.Equal(got, want) || len(report.Notes) > 0 {
			s.Errorf("locks %q, want %q; notes %q", got, want, report.Notes)
		}
	}
}
