package rpc

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// fakeTable requests support from the given nodes, grants every request, and records what it
// receives.
type fakeTable struct {
	incarnation ids.Incarnation
	asked       chan struct{}

	mu       sync.Mutex
	wanted   []ids.NodeID
	sequence uint64

	requests chan nodelease.Request // received requests
	grants   chan nodelease.Grant
	full     chan fullness.Level
}

func newFakeTable(wanted ...ids.NodeID) *fakeTable {
	return &fakeTable{
		incarnation: 1, asked: make(chan struct{}, 1), wanted: wanted,
		requests: make(chan nodelease.Request, 1<<16), grants: make(chan nodelease.Grant, 1<<16),
		full: make(chan fullness.Level, 1<<16),
	}
}

func (f *fakeTable) Requested() <-chan struct{} { return f.asked }

func (f *fakeTable) Wanted() []ids.NodeID {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.wanted
}

func (f *fakeTable) Request(ids.NodeID) (nodelease.Request, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.sequence++
	return nodelease.Request{
		Incarnation: f.incarnation, Sequence: f.sequence, Duration: time.Second, Ceiling: 5, Digest: 6,
		Wall: 7,
	}, true
}

func (f *fakeTable) HandleRequest(_ ids.NodeID, r nodelease.Request) (nodelease.Grant, bool) {
	f.requests <- r
	return nodelease.Grant{
		Incarnation: r.Incarnation, Sequence: r.Sequence, Epoch: 3<<32 | 1, Ceiling: r.Ceiling, Wall: r.Wall,
	}, true
}

func (f *fakeTable) HandleGrant(_ ids.NodeID, g nodelease.Grant) { f.grants <- g }

func (f *fakeTable) HandleFullness(_ ids.NodeID, l fullness.Level) { f.full <- l }

// supportNode starts a node with a table. It sends about a thousand rounds per second, so that
// tests do not wait.
func supportNode(
	t *testing.T, book *addressBook, id ids.NodeID, table *fakeTable, change func(*testNode),
) *testNode {
	return startNode(t, book, id, func(n *testNode) {
		n.support = table
		if change != nil {
			change(n)
		}
	})
}

func TestSupportRequesterLearnsOfAFullDisk(t *testing.T) {
	t.Parallel()
	book := newBook()
	one, two := newFakeTable(2), newFakeTable(1)
	supportNode(t, book, 1, one, nil)
	supportNode(t, book, 2, two, func(n *testNode) {
		n.fullness = func() fullness.Level { return fullness.Full }
	})
	if l := <-one.full; l != fullness.Full {
		t.Errorf("received level %d", l)
	}
	for range 20 {
		<-two.grants
	}
	if len(two.full) > 0 {
		t.Error("a node with free space reported its disk fullness")
	}
}

func TestSupportIsRequestedAndGranted(t *testing.T) {
	t.Parallel()
	book := newBook()
	one, two := newFakeTable(2), newFakeTable(1)
	supportNode(t, book, 1, one, nil)
	supportNode(t, book, 2, two, nil)
	for _, table := range []*fakeTable{one, two} {
		// Order may vary: the first request waits for the handshake, and the next may overtake it.
		for granted := map[uint64]bool{}; len(granted) < 20; {
			g := <-table.grants
			if granted[g.Sequence] || g.Epoch != 3<<32|1 || g.Ceiling != 5 || g.Wall != 7 {
				t.Fatalf("granted %+v after requests %v", g, granted)
			}
			granted[g.Sequence] = true
		}
	}
	if r := <-two.requests; r.Incarnation != 1 || r.Duration != time.Second || r.Digest != 6 {
		t.Fatalf("received %+v", r)
	}
}

func TestAReadTriggersAnImmediateRequest(t *testing.T) {
	t.Parallel()
	book := newBook()
	one := newFakeTable(2)
	supportNode(t, book, 2, newFakeTable(), nil)
	supportNode(t, book, 1, one, func(n *testNode) { n.interval = time.Hour })
	<-one.grants // from the initial round
	one.asked <- struct{}{}
	<-one.grants
}

func TestANodeThatDoesNotReadDelaysNobody(t *testing.T) {
	t.Parallel()
	book := newBook()
	one := newFakeTable(2, 3)
	_, deaf := listenBoth(t)
	book.set(2, deaf.LocalAddr().String())
	supportNode(t, book, 3, newFakeTable(), nil)
	supportNode(t, book, 1, one, nil)
	for range 100 {
		<-one.grants
	}
}

func TestSupportResumesWhenAPeerReturns(t *testing.T) {
	t.Parallel()
	book := newBook()
	_, conn := listenBoth(t)
	addr := conn.LocalAddr().(*net.UDPAddr)
	book.set(2, addr.String())
	one := newFakeTable(2)
	a := supportNode(t, book, 1, one, nil)
	wait.For(t, "requests to an unread socket", func() bool {
		return a.tr.Metrics().SupportRequestsSent >= 20
	})
	_ = conn.Close()
	wait.For(t, "requests to a closed port", func() bool {
		return a.tr.Metrics().SupportRequestsSent >= 40
	})
	back, err := net.ListenUDP("udp", addr)
	if err != nil {
		t.Fatal(err)
	}
	supportNode(t, newBook(), 2, newFakeTable(), func(n *testNode) { n.conn = back })
	<-one.grants
}

// If datagrams get through but streams do not, support must end on both sides. Otherwise a leader
// that cannot replicate would block elections.
func TestSupportEndsWhereStreamsAreBroken(t *testing.T) {
	t.Parallel()
	book := newBook()
	one, two := newFakeTable(2), newFakeTable(1)
	a, b := supportNode(t, book, 1, one, nil), supportNode(t, book, 2, two, nil)
	a.send(2, 1)
	<-b.got
	<-one.grants
	<-two.grants
	b.server.Stop() // datagrams still get through
	<-a.lost
	wait.For(t, "the stream to break", func() bool {
		return !a.tr.reaches(2)
	})
	asked, answered := a.tr.Metrics().SupportRequestsSent, a.tr.Metrics().SupportRequestsAnswered
	before := b.tr.Metrics().SupportRequestsSent
	// b does not know that a's stream is broken, so it keeps sending requests.
	wait.For(t, "more requests from b", func() bool {
		return b.tr.Metrics().SupportRequestsSent >= before+20
	})
	now := a.tr.Metrics()
	_, detour := a.tr.detours.isOpen(2) // a detour carries Raft messages too
	more := now.SupportRequestsSent > asked+1 || now.SupportRequestsAnswered > answered+1
	if more && !detour { // allow for one that was already in flight
		t.Fatalf("%d requests and %d responses over a broken stream",
			now.SupportRequestsSent-asked, now.SupportRequestsAnswered-answered)
	}
	b.serveAgain()
	// The sender reconnects even though its queue is empty.
	wait.For(t, "the stream to reopen", func() bool {
		return a.tr.reaches(2)
	})
	wait.For(t, "more requests from a", func() bool {
		return a.tr.Metrics().SupportRequestsSent >= asked+20
	})
}

// datagram builds a support request from a node with the given identity.
func datagram(b *testNode, cluster uint64, to ids.NodeID, incarnation, mark uint64) []byte {
	buf := beginFrame(nil, kindRequest, 9)
	buf = appendFields(buf, cluster, uint64(to), incarnation, mark)
	buf = appendRequest(buf,
		nodelease.Request{Incarnation: ids.Incarnation(incarnation), Sequence: 1, Duration: 1})
	return endFrame(buf, b.clock.Peek())
}

func TestForeignDatagramsAreRejected(t *testing.T) {
	t.Parallel()
	table := newFakeTable()
	met := make(chan uint64, testQueue)
	n := supportNode(t, newBook(), 2, table, func(n *testNode) {
		n.hello.ClusterId = 77
		n.met = func(h *metapb.Hello) error {
			met <- h.GetMark()
			if h.GetMark() == 666 {
				return errors.New("a second mark of one life: a copied directory")
			}
			return nil
		}
	})
	_, conn := listenBoth(t)
	reply := func(data []byte) {
		t.Helper()
		if _, err := conn.WriteTo(data, n.conn.LocalAddr()); err != nil {
			t.Fatal(err)
		}
	}
	refused := func(want uint64) {
		t.Helper()
		wait.For(t, "a rejected datagram", func() bool {
			return n.tr.Metrics().SupportRefused >= want
		})
		if got := len(table.requests); got != 0 {
			t.Fatalf("%d requests were handled", got)
		}
	}
	reply([]byte("hello"))
	refused(1)
	reply(datagram(n, 78, 2, 5, 1)) // from another cluster
	refused(2)
	reply(datagram(n, 77, 3, 5, 1)) // for another node
	refused(3)
	broken := datagram(n, 77, 2, 5, 1)
	broken[headerBytes+3] ^= 1
	reply(broken)
	refused(4)
	reply(datagram(n, 77, 2, 5, 666)) // rejected by CheckHello
	<-met
	refused(5)
	wait.For(t, "an accepted request", func() bool {
		if len(table.requests) > 0 {
			return true
		}
		reply(datagram(n, 77, 2, 5, 1)) // handled after the handshake
		return false
	})
	heard := n.tr.Metrics().SupportRefused
	reply(datagram(n, 77, 2, 4, 1)) // from an earlier incarnation
	wait.For(t, "the stale datagram to be rejected", func() bool {
		return n.tr.Metrics().SupportRefused > heard
	})
	for len(table.requests) > 0 {
		if r := <-table.requests; r.Incarnation != 5 {
			t.Fatalf("handled a request from incarnation %d after incarnation 5", r.Incarnation)
		}
	}
}

// An old copy of a node's disk has reached a higher incarnation than the node. Its datagrams arrive
// first and its stream is rejected; the real node must still be accepted afterwards.
func TestDatagramsWithoutAHandshakeDoNotLockOutTheNode(t *testing.T) {
	t.Parallel()
	n := startNode(t, newBook(), 2, nil)
	n.tr.detours.strict = true
	s := newSupporter(n.tr)
	reply := func(incarnation uint64) error {
		return s.handle(datagram(n, 0, 2, incarnation, 1), netip.AddrPort{}, nil)
	}
	if err := reply(8); err == nil || len(s.handshakes) > 0 {
		t.Errorf("a process without a handshake was accepted: %v", err)
	}
	h := &metapb.Hello{NodeId: 9, Life: 3, Mark: 1, ProtocolMax: uint32(version.Newest)}
	if err := n.tr.handleHello(h); err != nil {
		t.Fatal(err)
	}
	if err := reply(3); err != nil || len(s.handshakes) != 1 {
		t.Errorf("the real node was not accepted: %v", err)
	}
}

func TestRequestsFromAnEarlierIncarnationAreRejected(t *testing.T) {
	t.Parallel()
	book := newBook()
	table := newFakeTable()
	supportNode(t, book, 2, table, nil)
	old := newFakeTable(2)
	supportNode(t, book, 1, old, nil)
	<-old.grants
	young := newFakeTable(2)
	young.incarnation = 2
	supportNode(t, book, 1, young, func(n *testNode) { n.hello.Life = 2 })
	<-young.grants
	for r := range table.requests {
		if r.Incarnation == 2 {
			break
		}
	}
	for range 50 {
		<-young.grants
	}
	for len(table.requests) > 0 {
		if r := <-table.requests; r.Incarnation != 2 {
			t.Fatalf("handled a request from incarnation %d after incarnation 2", r.Incarnation)
		}
	}
}

// manyFrames is how many unexpected frames a test tolerates before it fails.
const manyFrames = 2000

func TestARefusedStampDropsTheWholeRequest(t *testing.T) {
	t.Parallel()
	book := newBook()
	one, two := newFakeTable(2), newFakeTable()
	clock := &settableClock{}
	clock.set(1000)
	a := supportNode(t, book, 1, one, nil)
	refused := make(chan hlc.Timestamp, testQueue)
	b := supportNode(t, book, 2, two, func(n *testNode) {
		n.clock = hlc.NewHybrid(clock, hlc.New(1000, 0), time.Second)
		n.refused = func(ts hlc.Timestamp) {
			select {
			case refused <- ts:
			default:
			}
		}
	})
	b.clock.SetBound(hlc.New(9000, 0))
	<-one.grants
	// Move n1's clock further ahead than n2 tolerates.
	clock.set(500)
	far := hlc.New(1900, 0)
	if err := a.clock.Update(far); err != nil {
		t.Fatal(err)
	}
	for ts, heard := hlc.Timestamp(0), 0; ts < far; {
		select {
		case ts = <-refused:
		case <-two.requests: // sent earlier, or handled despite its stamp
			if heard++; heard == manyFrames {
				t.Fatalf("%d requests were handled and none refused, clock at %d",
					heard, b.clock.Peek().Wall())
			}
		}
	}
	for len(two.requests) > 0 {
		<-two.requests
	}
	for range 20 { // requests arrive and are dropped
		select {
		case <-refused:
		case <-two.requests:
			t.Fatal("a request whose stamp was refused was handled")
		}
	}
	if len(two.requests) > 0 || b.clock.Peek() >= far {
		t.Fatalf("%d requests whose stamp was refused were handled, clock at %d",
			len(two.requests), b.clock.Peek().Wall())
	}
	// Once the clock catches up, requests are accepted again.
	clock.set(1000)
	for again, late := false, 0; !again; {
		select {
		case <-two.requests:
			again = true
		case <-refused:
			if late++; late == manyFrames {
				t.Fatal("requests are refused though the clock has caught up")
			}
		}
	}
	if now := b.clock.Peek(); now < far {
		t.Fatalf("a request was handled before its stamp moved the clock, which is at %d", now.Wall())
	}
}

type settableClock struct {
	mu   sync.Mutex
	wall int64
}

func (c *settableClock) set(wall int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wall = wall
}

func (c *settableClock) Wall() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.wall
}

func (c *settableClock) Monotonic() time.Duration { return 0 }

func TestNoRequestsWithoutWantedPeers(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(context.Background())
	rounds := 0
	_, conn := listenBoth(t)
	tr := NewTransport(Config{
		Self: 1, SupportConn: conn, Hello: func() *metapb.Hello { return &metapb.Hello{} },
		Resolve: func(ids.NodeID) (string, bool) {
			t.Error("looked up a node whose support is not wanted")
			return "", false
		},
		Pause: func(ctx context.Context, d time.Duration) {
			if d == DefaultSupportInterval {
				if rounds++; rounds == 100 {
					cancel()
				}
				return
			}
			<-ctx.Done()
		},
	})
	tr.support = newFakeTable()
	if err := tr.Run(ctx); err != nil {
		t.Fatal(err)
	}
}

func TestRequestsAndGrantsSurviveTheWire(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(5, 6))
	for range 500 {
		r := nodelease.Request{
			Incarnation: ids.Incarnation(rng.Uint64() | 1), Sequence: rng.Uint64(),
			Duration: time.Duration(rng.Int64() | 1), Ceiling: hlc.Timestamp(rng.Uint64()),
			Digest: rng.Uint64(), Wall: int64(rng.Uint64()),
		}
		if got, err := decodeRequest(appendRequest(nil, r)); err != nil || got != r {
			t.Fatalf("got %+v, %v; want %+v", got, err, r)
		}
		g := nodelease.Grant{
			Incarnation: ids.Incarnation(rng.Uint64()), Sequence: rng.Uint64(),
			Epoch: nodelease.Epoch(rng.Uint64() | 1), Ceiling: hlc.Timestamp(rng.Uint64()),
			Wall: int64(rng.Uint64()),
		}
		if got, err := decodeGrant(appendGrant(nil, g)); err != nil || got != g {
			t.Fatalf("got %+v, %v; want %+v", got, err, g)
		}
	}
}

func TestMalformedRequestsAndGrantsAreRefused(t *testing.T) {
	t.Parallel()
	good := appendRequest(nil, nodelease.Request{Incarnation: 1, Duration: 1})
	for name, b := range map[string][]byte{
		"empty":              nil,
		"short":              good[:len(good)-1],
		"long":               append(bytes.Clone(good), 0),
		"without a life":     appendRequest(nil, nodelease.Request{Duration: 1}),
		"without a duration": appendRequest(nil, nodelease.Request{Incarnation: 1}),
		"unlimited duration": appendRequest(nil, nodelease.Request{Incarnation: 1, Duration: -1}),
	} {
		if _, err := decodeRequest(b); !errors.Is(err, errCorrupt) {
			t.Errorf("request %s: %v", name, err)
		}
	}
	grant := appendGrant(nil, nodelease.Grant{Epoch: 1})
	for name, b := range map[string][]byte{
		"empty":            nil,
		"short":            grant[:len(grant)-1],
		"long":             append(bytes.Clone(grant), 0),
		"without an epoch": appendGrant(nil, nodelease.Grant{Incarnation: 1}),
	} {
		if _, err := decodeGrant(b); !errors.Is(err, errCorrupt) {
			t.Errorf("grant %s: %v", name, err)
		}
	}
}

// A name may resolve to several addresses, and only the one that the stream uses is known to work.
func TestDatagramsUseTheStreamsAddress(t *testing.T) {
	t.Parallel()
	book := newBook()
	two := startNode(t, book, 2, nil)
	one := startNode(t, book, 1, nil)
	one.send(2, 1)
	<-two.got
	at, ok := one.tr.streamAddr(2)
	if !ok || at.String() != two.addr {
		t.Fatalf("the stream goes to %v, %v; the node is at %v", at, ok, two.addr)
	}
	s := newSupporter(one.tr)
	book.set(2, "several.invalid:1")
	if got, ok := s.address(2); !ok || got != at {
		t.Errorf("datagrams for a host name go to %v, %v", got, ok)
	}
	book.set(2, "127.0.0.1:1") // the node's address changes before its stream has reconnected
	if got, ok := s.address(2); !ok || got.String() != "127.0.0.1:1" {
		t.Errorf("datagrams for an IP address go to %v, %v", got, ok)
	}
}
