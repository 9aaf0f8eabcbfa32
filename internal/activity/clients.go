package activity

import (
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// maxClients limits the connections that are listed separately. Further ones share one entry for
// each protocol, whose address is otherClients.
const (
	maxClients   = 1 << 14
	otherClients = "(others)"
)

// maxNamedClients limits the memory for names. A connection beyond it stays unnamed.
const maxNamedClients = 1 << 12

// The protocols of clients.
const (
	Native   = "native"
	Etcd     = "etcd"
	EtcdHTTP = "etcd-http"
	API      = "api"
	APIHTTP  = "api-http"
)

// ObserverAgent is the user agent of the operator's tools, such as top and the backup agent.
// Their requests are not the users' load, and fail mostly when the cluster is already in trouble.
// Any client can send it, so it grants nothing: the client is listed and limited like any other.
const ObserverAgent = "flotilla-observer"

// IsObserver reports whether the values of a call's user-agent header are those of such a tool.
func IsObserver(agent []string) bool {
	return len(agent) == 1 && strings.HasPrefix(agent[0], ObserverAgent+" ")
}

// Origin identifies a connection. The streams of a native client share one.
type Origin struct {
	Protocol string
	Address  string
	Via      ids.NodeID // the node that forwards the connection, or 0
}

// Client counts the traffic of one connection. It is safe for concurrent use. A nil Client, which
// stands for a node, counts nothing.
type Client struct {
	Origin
	all       *clients
	id        uint64
	connected int64 // in Unix milliseconds

	identity                            atomic.Pointer[identity]
	name                                atomic.Pointer[string] // nil until SetAgent
	writerID                            atomic.Uint64
	operation                           atomic.Pointer[Operation]
	requests, errors, bytesIn, bytesOut atomic.Uint64
	inFlight, watches                   atomic.Int32

	// Guarded by all.mu.
	streams      int
	older, newer traffic       // at the last two ticks
	active       time.Duration // the last tick that found new requests
}

type identity struct{ user, keyspace string }

// traffic is a reading of a client's counters.
type traffic struct {
	requests, errors, bytesIn, bytesOut uint64
}

type clients struct {
	mu                sync.Mutex
	byOrigin          map[Origin]*Client
	lastID            uint64
	bytesIn, bytesOut uint64 // of all clients, up to each one's newer reading
	// What closed connections counted between the last two ticks, and since the last one.
	older, newer closedTraffic
}

// Connect returns the client for a new connection or stream. The caller must close it once.
func (r *Recorder) Connect(o Origin) *Client {
	o.Address = clip(o.Address)
	now, wall, all := r.Now(), r.cfg.Wall(), &r.clients
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.byOrigin == nil {
		all.byOrigin = map[Origin]*Client{}
	}
	if all.byOrigin[o] == nil && len(all.byOrigin) >= maxClients {
		o = Origin{Protocol: o.Protocol, Address: otherClients}
	}
	c := all.byOrigin[o]
	if c == nil {
		all.lastID++
		c = &Client{Origin: o, all: all, id: all.lastID, connected: wall, active: now}
		c.identity.Store(&identity{})
		all.byOrigin[o] = c
	}
	c.streams++
	return c
}

// Close ends what Connect began.
func (c *Client) Close() {
	if c == nil {
		return
	}
	c.all.mu.Lock()
	defer c.all.mu.Unlock()
	if c.streams--; c.streams == 0 {
		who := c.identity.Load().group()
		c.all.older.add(who, c.older, c.newer)
		c.advance(0)
		c.all.newer.add(who, c.older, c.newer)
		delete(c.all.byOrigin, c.Origin)
	}
}

// Identify sets the user and the keyspace of the client's latest request.
func (c *Client) Identify(user, keyspace string) {
	if c != nil && *c.identity.Load() != (identity{user, keyspace}) && c.Address != otherClients {
		c.identity.Store(&identity{clip(user), strings.Clone(keyspace)})
	}
}

// SetAgent names the client after its user agent. Only the first call counts, so that later
// requests do not pay for reading the header.
func (c *Client) SetAgent(header func() []string) {
	if c == nil || c.name.Load() != nil {
		return
	}
	if c.Address == otherClients || c.all.count() > maxNamedClients {
		c.name.Store(new(""))
		return
	}
	// gRPC libraries append their own name, such as "grpc-go/1.80.0", to the application's.
	name, _, _ := strings.Cut(" "+strings.Join(header(), " "), " grpc-")
	c.name.Store(new(clip(strings.TrimSpace(name))))
}

// SetWriterID notes the kv.Identity.Client of a native request, unless it is 0.
func (c *Client) SetWriterID(id uint64) {
	if c != nil && id != 0 && c.writerID.Load() != id && c.Address != otherClients {
		c.writerID.Store(id)
	}
}

// Begin counts n new requests, of which the last is of kind o. o may be nil.
func (c *Client) Begin(n int, o *Operation) {
	if c == nil {
		return
	}
	c.requests.Add(uint64(n))
	c.inFlight.Add(int32(n))
	if o != nil && c.operation.Load() != o {
		c.operation.Store(o)
	}
}

// End notes that n requests are no longer in flight.
func (c *Client) End(n int) {
	if c != nil {
		c.inFlight.Add(-int32(n))
	}
}

// Received counts bytes from the client.
func (c *Client) Received(bytes int) {
	if c != nil {
		c.bytesIn.Add(uint64(bytes))
	}
}

// Sent counts bytes to the client.
func (c *Client) Sent(bytes int) {
	if c != nil {
		c.bytesOut.Add(uint64(bytes))
	}
}

// AddWatches changes the number of the client's watches.
func (c *Client) AddWatches(n int) {
	if c != nil {
		c.watches.Add(int32(n))
	}
}

func (c *Client) read() traffic {
	return traffic{c.requests.Load(), c.errors.Load(), c.bytesIn.Load(), c.bytesOut.Load()}
}

// advance takes a new reading, and adds its bytes to the node's. The caller holds all.mu.
func (c *Client) advance(now time.Duration) {
	c.older, c.newer = c.newer, c.read()
	c.all.bytesIn += c.newer.bytesIn - c.older.bytesIn
	c.all.bytesOut += c.newer.bytesOut - c.older.bytesOut
	if c.newer.requests != c.older.requests {
		c.active = now
	}
}

// tick returns the bytes that all clients have ever sent and received.
func (all *clients) tick(now time.Duration) (bytesIn, bytesOut uint64) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, c := range all.byOrigin {
		c.advance(now)
	}
	all.older, all.newer = all.newer, closedTraffic{since: now}
	return all.bytesIn, all.bytesOut
}

func (all *clients) count() int {
	all.mu.Lock()
	defer all.mu.Unlock()
	return len(all.byOrigin)
}

// list returns the open connections, and entries for MergeUsers that also cover the closed ones.
func (all *clients) list(
	now time.Duration,
) (list []*activitypb.Client, users []*activitypb.UserTraffic) {
	all.mu.Lock()
	defer all.mu.Unlock()
	// A new connection has the same divisor as an old one, so that the rates can be added up. The
	// minimum keeps a node's first request from being a burst.
	seconds := max(now-all.older.since, time.Second).Seconds()
	for _, c := range all.byOrigin {
		p := c.proto(now, seconds)
		u := trafficOf(p)
		u.ErrorsPerSecond = float64(p.Errors-c.older.errors) / seconds
		list, users = append(list, p), append(users, u)
	}
	return list, all.newer.appendRates(all.older.appendRates(users, seconds), seconds)
}

// proto describes the client, with rates since its older reading. The caller holds all.mu.
func (c *Client) proto(now time.Duration, seconds float64) *activitypb.Client {
	t, who := c.read(), c.identity.Load()
	p := &activitypb.Client{
		Id: c.id, Protocol: c.Protocol, Address: c.Address, ViaNode: uint64(c.Via),
		User: who.user, Keyspace: who.keyspace, ClientId: c.writerID.Load(),
		ConnectedUnixMillis: c.connected,
		RequestsPerSecond:   float64(t.requests-c.older.requests) / seconds,
		BytesInPerSecond:    float64(t.bytesIn-c.older.bytesIn) / seconds,
		BytesOutPerSecond:   float64(t.bytesOut-c.older.bytesOut) / seconds,
		Requests:            t.requests, Errors: t.errors,
		BytesIn: t.bytesIn, BytesOut: t.bytesOut,
		InFlight: uint32(max(c.inFlight.Load(), 0)), Watches: uint32(max(c.watches.Load(), 0)),
	}
	if name := c.name.Load(); name != nil {
		p.Name = *name
	}
	if o := c.operation.Load(); o != nil {
		p.LastOperation = o.name
	}
	if t.requests == c.newer.requests {
		p.IdleMillis = max(now-c.active, 0).Milliseconds()
	}
	return p
}
