package muxport

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

const grpcType, jsonType = "application/grpc", "application/json"

// echoPort returns each request's body and its header Tag, on either protocol.
type echoPort struct {
	ln      *Listener
	drain   chan struct{}
	stopped chan struct{}
}

func newEchoGRPC() *grpc.Server {
	return grpc.NewServer(grpc.ForceServerCodecV2(framecodec.Codec{}),
		grpc.StaticStreamWindowSize(2<<20), grpc.StaticConnWindowSize(16<<20),
		grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
			_ = s.SetHeader(metadata.MD{"tag": metadata.ValueFromIncomingContext(s.Context(), "tag")})
			method, _ := grpc.MethodFromServerStream(s)
			if strings.HasPrefix(method, "/late/") {
				time.Sleep(time.Minute)
			}
			var m framecodec.Raw
			var err error
			switch method {
			case "/late/ignore":
				return nil
			case "/full/Receive":
				return receiveWithoutMemory(s.Context())
			case "/late/RecvMsg":
				for err == nil {
					err = s.RecvMsg(&m)
				}
			default:
				for err == nil {
					var in membudget.Incoming
					if in, err = membudget.Next(s.Context(), 4<<20); err == nil {
						m.Data = make([]byte, in.Size)
						err = in.ReadFull(m.Data)
					}
				}
			}
			if !errors.Is(err, io.EOF) {
				return err
			}
			return s.SendMsg(&m) // the last message
		}))
}

func serveEcho(t *testing.T) *echoPort {
	e := &echoPort{NewListener(&net.UnixAddr{}), make(chan struct{}), make(chan struct{})}
	p := Port{
		GRPC: newEchoGRPC(), OverHTTP: newEchoGRPC(),
		MaxStreams: 1000, Logger: slog.Default(),
		Activity: activity.New(activity.Config{}), CallWindow: 2 << 20,
		Drain: e.drain, DrainTimeout: time.Hour, StopStreams: func() {},
		HTTP: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/late" {
				time.Sleep(time.Minute)
			}
			body, _ := io.ReadAll(r.Body)
			if w.Header()["Tag"] = r.Header["Tag"]; r.URL.Path == "/close" {
				w.Header().Set("Connection", "close")
			}
			_, _ = w.Write(body)
		}),
	}
	go func() {
		defer close(e.stopped)
		_ = p.Serve(t.Context(), e.ln)
	}()
	t.Cleanup(func() { <-e.stopped })
	return e
}

// choppedConn reads at most a random number of bytes, so that frames are cut everywhere.
type choppedConn struct {
	net.Conn
	random *rand.Rand
}

func (c choppedConn) Read(b []byte) (int, error) {
	return c.Conn.Read(b[:min(len(b), 1+c.random.IntN(1<<c.random.IntN(16)))])
}

func (e *echoPort) dial(seed uint64) net.Conn {
	near, nearRelay := net.Pipe()
	far, farRelay := net.Pipe()
	// The relays stand in for the buffers of a socket, without which both sides could not write.
	for from, to := range map[net.Conn]net.Conn{nearRelay: farRelay, farRelay: nearRelay} {
		buffer := make(chan []byte, 32)
		go func() {
			defer close(buffer)
			for b := make([]byte, 20_000); ; {
				n, err := from.Read(b)
				if err != nil {
					return
				}
				buffer <- bytes.Clone(b[:n])
			}
		}()
		go func() {
			for b := range buffer {
				_, _ = to.Write(b)
			}
			_ = to.Close()
		}()
	}
	e.ln.Deliver(choppedConn{far, rand.New(rand.NewPCG(seed, 0))})
	return near
}

// client is one connection of a client that enforces flow control and header compression.
type client struct{ *http.ClientConn }

func connect(t *testing.T, conn net.Conn, config http.HTTP2Config) client {
	transport := &http.Transport{
		Protocols: new(http.Protocols), HTTP2: &config,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
	}
	transport.Protocols.SetUnencryptedHTTP2(true)
	c, err := transport.NewClientConn(t.Context(), "http", "node:1")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return client{c}
}

// message returns a gRPC message, which also serves as the body of an HTTP request.
func message(size int) []byte {
	m := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(size)), make([]byte, size)...)
	_, _ = rand.NewChaCha8([32]byte{byte(size)}).Read(m[5:])
	return m
}

func (c client) send(contentType, path, tag string, body io.Reader, want []byte) error {
	r, _ := http.NewRequest(http.MethodPost, "http://node"+path, body)
	r.Header = http.Header{"Content-Type": {contentType}, "Tag": {tag}}
	resp, err := c.RoundTrip(r)
	if err != nil {
		return fmt.Errorf("%s: %w", contentType, err)
	}
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != 200 || !bytes.Equal(got, want) || resp.Header.Get("Tag") != tag ||
		(resp.Trailer.Get("Grpc-Status") == "0") != (contentType == grpcType) {
		return fmt.Errorf("%s: %s with %d of %d bytes, %.200v: %v",
			contentType, resp.Status, len(got), len(want), resp.Header, err)
	}
	return nil
}

func (c client) echo(contentType, tag string, size int) error {
	return c.send(contentType, "/a/b", tag, bytes.NewReader(message(size)), message(size))
}

// begin starts a request, and returns a function that sends its body and checks the response.
func (c client) begin(contentType string) (finish func() error) {
	r, w := io.Pipe()
	done := make(chan error, 1)
	go func() { done <- c.send(contentType, "/a/b", "slow", r, message(100_000)) }()
	synctest.Wait()
	return func() error {
		_, _ = w.Write(message(100_000))
		_ = w.Close()
		return <-done
	}
}

func check(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Error(err)
	}
}

func TestOneConnectionCarriesBothProtocolsInAnyOrder(t *testing.T) {
	t.Parallel()
	for name, config := range map[string]http.HTTP2Config{
		"large windows and frames": {MaxReadFrameSize: 1 << 20},
		"small connection window":  {MaxReceiveBufferPerConnection: defaultWindow},
		"small stream window":      {MaxReceiveBufferPerStream: 5000},
		"small header table":       {MaxDecoderHeaderTableSize: 100},
	} {
		for seed, first := range []string{grpcType, grpcType, grpcType, jsonType, "application/grpc-web"} {
			t.Run(name+"/"+first, func(t *testing.T) {
				t.Parallel()
				c := connect(t, serveEcho(t).dial(uint64(seed)), config)
				check(t, c.echo(first, "first", 1))
				var callers sync.WaitGroup
				for caller := range uint64(8) {
					callers.Go(func() {
						random := rand.New(rand.NewPCG(uint64(seed), caller))
						for i := range 20 {
							kind, tag := grpcType, fmt.Sprint("tag", random.IntN(200))
							if i > 2 && random.IntN(2) == 0 { // while gRPC is busy
								kind = jsonType
							}
							if random.IntN(10) == 0 { // it needs CONTINUATION frames
								tag = strings.Repeat(tag, 6000)
							}
							check(t, c.echo(kind, tag, random.IntN(1<<random.IntN(20))))
						}
					})
				}
				callers.Wait()
			})
		}
	}
}

func TestHTTPRequestsMayUseAllTheWindowsThatWereGranted(t *testing.T) {
	t.Parallel()
	for _, first := range []string{grpcType, jsonType} {
		synctest.Test(t, func(t *testing.T) {
			c, body := connect(t, serveEcho(t).dial(1), http.HTTP2Config{}), message(3<<20)
			check(t, c.echo(first, "", 1))
			var callers sync.WaitGroup
			for range 12 { // more than mixedWindow in all
				callers.Go(func() { check(t, c.send(jsonType, "/late", "", bytes.NewReader(body), body)) })
			}
			callers.Wait()
		})
	}
}

// countingReader counts the bytes that a client has taken to send.
type countingReader struct {
	io.Reader
	n atomic.Int64
}

func (r *countingReader) Read(b []byte) (int, error) {
	n, err := r.Reader.Read(b)
	r.n.Add(int64(n))
	return n, err
}

func TestAGRPCStreamThatIsNotReadStopsItsSenderAndNoOther(t *testing.T) {
	t.Parallel()
	last := message(1000)
	messages := bytes.Repeat(last, 5000)
	for _, first := range []string{grpcType, jsonType} {
		for path, want := range map[string][]byte{
			"/late/Next": last, "/late/RecvMsg": last, "/late/ignore": nil,
		} {
			synctest.Test(t, func(t *testing.T) {
				c := connect(t, serveEcho(t).dial(1), http.HTTP2Config{})
				check(t, c.echo(first, "", 1))
				body, done := &countingReader{Reader: bytes.NewReader(messages)}, make(chan error)
				began := time.Now()
				go func() { done <- c.send(grpcType, path, "slow", body, want) }()
				if synctest.Wait(); body.n.Load() > 3<<20 {
					t.Errorf("%s after %s: the port took %d bytes", path, first, body.n.Load())
				}
				if check(t, c.echo(grpcType, "", 100_000)); time.Since(began) > 0 {
					t.Errorf("%s after %s: another call had to wait", path, first)
				}
				check(t, <-done)
			})
		}
	}
}

func TestAnIdleHTTP2ConnectionStaysOpen(t *testing.T) {
	t.Parallel()
	for _, before := range [][]string{
		{}, {grpcType}, {jsonType}, {grpcType, jsonType}, {jsonType, grpcType},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := connect(t, serveEcho(t).dial(1), http.HTTP2Config{})
			for _, kind := range before {
				check(t, c.echo(kind, "", 1))
			}
			time.Sleep(10 * idleTimeout)
			if err := errors.Join(c.echo(grpcType, "", 1), c.echo(jsonType, "", 1)); err != nil {
				t.Errorf("after %q: %v", before, err)
			}
		})
	}
}

func TestPingsDoNotEndAConnectionWithOnlyHTTPTraffic(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := connect(t, serveEcho(t).dial(1), http.HTTP2Config{SendPingTimeout: time.Second})
		check(t, c.echo(grpcType, "", 1), c.send(jsonType, "/late", "", nil, nil), c.echo(grpcType, "", 1))
	})
}

func TestADrainWaitsForTheRequestsOfBothProtocols(t *testing.T) {
	t.Parallel()
	for _, kinds := range [][]string{{grpcType, jsonType}, {jsonType, grpcType}} {
		for last := range kinds {
			synctest.Test(t, func(t *testing.T) {
				e := serveEcho(t)
				c := connect(t, e.dial(1), http.HTTP2Config{})
				finish := []func() error{c.begin(kinds[0]), c.begin(kinds[1])}
				close(e.drain)
				for _, i := range []int{1 - last, last} {
					time.Sleep(time.Minute)
					check(t, finish[i]())
				}
				began := time.Now()
				if <-e.stopped; time.Since(began) > time.Minute || c.Available() > 0 {
					t.Errorf("%q: stopped %v after the last request", kinds, time.Since(began))
				}
			})
		}
	}
}

func TestConnectionCloseOnAnHTTPResponseLetsGRPCCallsFinish(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := connect(t, serveEcho(t).dial(1), http.HTTP2Config{})
		finish := c.begin(grpcType)
		check(t, c.send(jsonType, "/close", "", nil, nil))
		if time.Sleep(time.Minute); c.echo(grpcType, "", 1) == nil {
			t.Error("the client was not told to reconnect")
		}
		check(t, finish())
	})
}

// rawClient sends frames that net/http's client does not.
type rawClient struct {
	*http2.Framer
	block   bytes.Buffer
	encoder *hpack.Encoder
}

func connectRaw(conn net.Conn, out io.Writer) *rawClient {
	c := &rawClient{Framer: http2.NewFramer(out, conn)}
	c.encoder, c.ReadMetaHeaders = hpack.NewEncoder(&c.block), hpack.NewDecoder(defaultHeaderTable, nil)
	_, _ = io.WriteString(out, preface)
	_ = c.WriteSettings()
	return c
}

func (c *rawClient) request(stream uint32, contentType string, body []byte, more ...[2]string) {
	c.block.Reset()
	for _, f := range append([][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":authority", "node"}, {":path", "/a/b"},
		{"content-type", contentType},
	}, more...) {
		_ = c.encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]})
	}
	_ = c.WriteHeaders(http2.HeadersFrameParam{
		StreamID: stream, BlockFragment: c.block.Next(1), PadLength: 7,
		Priority: http2.PriorityParam{Weight: 3},
	})
	_ = c.WriteContinuation(stream, true, c.block.Bytes())
	for ; len(body) > 10_000; body = body[10_000:] {
		_ = c.WriteData(stream, false, body[:10_000])
	}
	_ = c.WriteDataPadded(stream, true, body, make([]byte, 3))
}

// session is a rawClient that has a step for each exchange, in a synctest bubble.
type session struct {
	*rawClient
	conn     net.Conn
	batch    bytes.Buffer
	mu       sync.Mutex
	received []frame
}

func newSession(t *testing.T) *session {
	s := &session{conn: serveEcho(t).dial(1)}
	t.Cleanup(func() { _ = s.conn.Close() })
	s.rawClient = connectRaw(nil, &s.batch)
	go func() {
		for {
			f, err := readFrame(s.conn, nil)
			if err != nil {
				return
			}
			s.mu.Lock()
			s.received = append(s.received, f)
			s.mu.Unlock()
		}
	}()
	return s
}

// exchange sends what was written, and returns all that the port then sends.
func (s *session) exchange() (frames []frame) {
	_, _ = s.batch.WriteTo(s.conn)
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	frames, s.received = s.received, nil
	return frames
}

// In a plan, g and h are requests, and numbers are the table sizes of one SETTINGS frame.
func TestTheLowestHeaderTableSizeIsConfirmedOnceItIsAcknowledged(t *testing.T) {
	t.Parallel()
	for _, plan := range []string{
		"g h 0 4096 h g h", "g h 0 4096 g h g", "g 0 4096 h g", "0 4096 g h g", "g h 0,4096 h g",
		"g h 100 h 4096 g 50 200 h g g", "g h 100 g 0 h 100 h g", "h 0,4096 h", "200,100 4096 h",
	} {
		synctest.Test(t, func(t *testing.T) {
			s, stream, response := newSession(t), uint32(1), newHeaderBlock()
			current, lowest := defaultHeaderTable, defaultHeaderTable
			for step := range strings.FieldsSeq(plan) {
				kind := map[string]string{"g": grpcType, "h": jsonType}[step]
				if kind == "" {
					var settings []http2.Setting
					for size := range strings.SplitSeq(step, ",") {
						n, _ := strconv.Atoi(size)
						lowest = min(lowest, n)
						settings = append(settings,
							http2.Setting{ID: http2.SettingHeaderTableSize, Val: uint32(n)})
					}
					_ = s.WriteSettings(settings...)
					s.exchange()
					continue
				}
				s.request(stream, kind, message(1))
				stream += 2
				blocks := slices.DeleteFunc(s.exchange(), func(f frame) bool { return !f.hasHeaders() })
				var update bytes.Buffer
				if lowest < current {
					e := hpack.NewEncoder(&update)
					e.SetMaxDynamicTableSize(uint32(lowest))
					_ = e.WriteField(hpack.HeaderField{Name: ":status", Value: "200"})
					update.Truncate(update.Len() - 1)
					current = lowest
				}
				if len(blocks) == 0 || !bytes.HasPrefix(blocks[0].payload(), update.Bytes()) {
					t.Errorf("%s: the response to %s does not confirm %d: %x", plan, step, lowest, blocks)
				}
				for _, f := range blocks {
					check(t, response.add(f))
				}
			}
		})
	}
}

// Until gRPC acknowledges a lower size, its blocks may refer to entries that the size would evict.
func TestAHeaderTableSizeAppliesFromItsOwnAcknowledgement(t *testing.T) {
	t.Parallel()
	var table headerTable
	for _, payload := range []string{"", "\x00\x01\x00\x00\x00\x07", "\x00\x01\x00\x00\x00\x09"} {
		table.request(newFrame(http2.FrameSettings, 0, 0, []byte(payload)))
	}
	for i, want := range []uint32{defaultHeaderTable, defaultHeaderTable, 7, 7} {
		if got := table.size(); got != want {
			t.Errorf("after %d acknowledgements: %d, want %d", i, got, want)
		}
		table.acknowledge()
	}
}

func TestOnlyDataWaitsForTheConnectionWindow(t *testing.T) {
	t.Parallel()
	for _, large := range []string{jsonType, grpcType} {
		synctest.Test(t, func(t *testing.T) {
			const size = 300_000
			s := newSession(t)
			_ = s.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
			s.request(1, grpcType, message(1))
			s.request(3, jsonType, nil)
			s.exchange()
			s.request(5, large, message(size))
			all := s.exchange()
			expect := func(kind http2.FrameType, stream uint32) {
				got := s.exchange()
				all = append(all, got...)
				if !slices.ContainsFunc(got, func(f frame) bool {
					return f.kind() == kind && f.stream() == stream
				}) {
					t.Errorf("no %v for stream %d behind a large %s", kind, stream, large)
				}
			}
			_ = s.WritePing(false, [8]byte{})
			expect(http2.FramePing, 0)
			s.request(7, jsonType, nil)
			expect(http2.FrameHeaders, 7)
			if s.request(9, grpcType, message(1)); large == jsonType {
				expect(http2.FrameHeaders, 9) // otherwise it must follow the trailers of stream 5
			}
			_ = s.WriteWindowUpdate(0, size)
			bodies, ended := map[uint32][]byte{}, map[uint32][]byte{}
			for _, f := range append(all, s.exchange()...) {
				if f.kind() == http2.FrameData {
					bodies[f.stream()] = append(bodies[f.stream()], f.payload()...)
				}
				if f.has(http2.FlagDataEndStream) {
					ended[f.stream()] = bodies[f.stream()]
				}
			}
			if !bytes.Equal(ended[5], message(size)) || !bytes.Equal(ended[9], message(1)) {
				t.Errorf("%s: the streams ended after %d and %d bytes", large, len(ended[5]), len(ended[9]))
			}
		})
	}
}

// gRPC stops reading while it has many frames to write, and those may wait for the window.
func TestAWindowUpdateBehindManyCallsIsReceived(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const calls, size, granted = 500, 4000, 3 << 20 // gRPC overfills its backlog
		conn, batch := serveEcho(t).dial(1), new(bytes.Buffer)
		defer conn.Close()
		c, ended := connectRaw(conn, batch), 0
		go func() {
			for {
				f, err := c.ReadFrame()
				if err != nil {
					return
				}
				if f.Header().StreamID != 0 && f.Header().Flags.Has(http2.FlagDataEndStream) {
					ended++
				}
			}
		}()
		send := func() {
			_, _ = batch.WriteTo(conn)
			synctest.Wait()
		}
		_ = c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 2 * granted})
		_ = c.WriteWindowUpdate(0, granted)
		c.request(1, grpcType, message(1))
		send()
		c.request(3, jsonType, message(granted+defaultWindow-100))
		send()
		for i := range uint32(calls) {
			c.request(5+2*i, grpcType, message(size))
			send()
		}
		_ = c.WriteWindowUpdate(0, 2*calls*size)
		if send(); ended != calls+2 {
			t.Errorf("%d responses, want %d", ended, calls+2)
		}
	})
}

func FuzzFramesAfterAGRPCCall(f *testing.F) {
	var seed bytes.Buffer
	c := connectRaw(nil, &seed)
	c.request(1, grpcType, message(1))
	start := bytes.Clone(seed.Next(seed.Len()))
	c.request(3, jsonType, message(1))
	mixed := seed.String()
	for kind := range http2.FrameContinuation + 2 {
		for _, payload := range []string{"", "\xff", "\xff\xff\xff\xff\xff\xff\xff\xff"} {
			bad := string(newFrame(kind, 0x2c, uint32(len(payload)%2*3), []byte(payload)))
			f.Add([]byte(bad + mixed))
			f.Add([]byte(mixed + bad))
		}
	}
	f.Fuzz(func(t *testing.T, frames []byte) {
		synctest.Test(t, func(t *testing.T) { // it fails if a goroutine is left
			e := serveEcho(t)
			conn := e.dial(1)
			go func() { _, _ = io.Copy(io.Discard, conn) }()
			_, _ = conn.Write(append(bytes.Clone(start), frames...))
			time.Sleep(time.Minute)
			_ = conn.Close()
			check(t, connect(t, e.dial(1), http.HTTP2Config{}).echo(grpcType, "", 1))
		})
	})
}

// BenchmarkInspectGRPCCall measures what a connection with only gRPC calls pays for each.
func BenchmarkInspectGRPCCall(b *testing.B) {
	var frames bytes.Buffer
	c, conn := connectRaw(nil, &frames), newGRPCConn(nil, nil)
	c.request(1, grpcType, message(100))
	_, _, _ = conn.inspect(frames.Next(frames.Len()))
	c.request(3, grpcType, message(100))
	for b.Loop() {
		if n, _, err := conn.inspect(frames.Bytes()); n != frames.Len() {
			b.Fatal(n, err)
		}
	}
}
