package bubble

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/clitest"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/browse"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// apart is five nodes, of which the last has a fast clock and leads k/z. The first leads k/a and
// k/b, and is the readers' endpoint. It has no replica of k/z, so it hears late of a write to that.
type apart struct {
	*Site
	t    *testing.T
	conn apipb.KVClient
}

var keyA, keyB, keyZ = []byte("k/a"), []byte("k/b"), []byte("k/z")

func newApart(t *testing.T, w *World) *apart {
	a := &apart{Site: w.Site("a", 5, ClockOffsets(0, 0, 0, 0, 60*time.Millisecond)), t: t}
	a.conn = w.Clients.API(a.IPs()[0])
	a.flotilla("ranges", "split", "--at", "k/m")
	a.flotilla("placement", "pause")
	for key, nodes := range map[string][]string{"k/a": {"n1", "n2", "n3"}, "k/z": {"n5", "n4", "n3"}} {
		var id uint64
		wait.For(t, "the range of "+key, func() bool {
			start := kv.UserKey(nil, []byte(key))
			r, _ := ops.Call(t.Context(), a.Client(), adminpb.AdminClient.Lookup,
				&adminpb.LookupRequest{Start: start, Limit: 1})
			for _, info := range r.GetRanges() {
				d := info.GetDescriptor_()
				if !d.Holds(kv.UserKey(nil, keyA)) || !d.Holds(kv.UserKey(nil, keyZ)) {
					id = d.GetRangeId()
				}
			}
			return id != 0
		})
		a.flotilla(append([]string{"ranges", "relocate", fmt.Sprint("r", id)}, nodes...)...)
	}
	for _, key := range [][]byte{keyA, keyB, keyZ} {
		a.put(key, "first")
	}
	return a
}

func (a *apart) put(key []byte, value string) client.Version {
	version, err := a.Client().Put(a.t.Context(), key, []byte(value))
	a.w.check(err)
	return version
}

// flotilla runs a command until it succeeds, and returns its output.
func (a *apart) flotilla(args ...string) string {
	var stdout, stderr bytes.Buffer
	wait.NoError(a.t, fmt.Sprint(args), func() error {
		stdout.Reset()
		command := clitest.Command{
			Args:  append([]string{"--endpoints", a.IPs()[0] + NativePort}, args...),
			Stdin: strings.NewReader(""), Stdout: &stdout, Stderr: &stderr, Dial: a.w.Clients.Dial,
		}
		if code := command.Run(a.t.Context()); code != 0 {
			return fmt.Errorf("exit code %d: %s", code, &stderr)
		}
		return nil
	})
	return stdout.String()
}

// pages follows a read's cursor to the end, and returns its values.
func (a *apart) pages(api apipb.KVClient, r *apipb.ReadRequest) (values string) {
	for more := true; more; more = r.Cursor != "" {
		page, err := api.Read(a.t.Context(), r)
		a.w.check(err)
		for _, row := range page.Rows {
			values += string(row.Value)
		}
		r.Cursor = page.Cursor
	}
	return values
}

// list is like pages, for an HTTP listing on a new connection.
func (a *apart) list(query string) (bodies string) {
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return a.w.Clients.Dial(ctx, addr) }
	web := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
	var page struct{ Cursor string }
	for more := true; more; more = page.Cursor != "" {
		resp, err := web.Get("http://" + a.IPs()[0] + APIPort + "/v1/keys?" + query + "&cursor=" + page.Cursor)
		a.w.check(err)
		body, err := io.ReadAll(resp.Body)
		a.w.check(err)
		a.w.check(resp.Body.Close())
		page.Cursor = ""
		a.w.check(json.Unmarshal(body, &page))
		bodies += string(body)
	}
	return bodies
}

func asView(ctx context.Context, indexes string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "flotilla-view-calls", indexes)
}

func prefixK() []*apipb.Span { return []*apipb.Span{{Prefix: []byte("k/")}} }

// readers returns every way to read k/z at a snapshot that a read of k/a has chosen.
func (a *apart) readers() map[string]func() string {
	ctx, w := a.t.Context(), a.w
	rest := func(first *apipb.ReadResponse, err error) string {
		w.check(err)
		return a.pages(a.conn, &apipb.ReadRequest{Keys: [][]byte{keyZ}, Snapshot: first.Snapshot})
	}
	view := func(r *apipb.ReadRequest) func() string {
		return func() string { return rest(a.conn.Read(asView(ctx, "0"), r)) }
	}
	batches := apipb.NewBatchKVClient(w.Clients.GRPC(a.IPs()[0] + APIPort))
	console := browse.New(w.Clients.Open(a.IPs()[0]))
	return map[string]func() string{
		"keys": func() string { return a.pages(a.conn, &apipb.ReadRequest{Keys: [][]byte{keyA, keyZ}}) },
		"pages of keys": func() string {
			return a.pages(a.conn, &apipb.ReadRequest{Keys: [][]byte{keyA, keyB, keyZ}, Limit: 1})
		},
		"pages with a limit": func() string {
			return a.pages(a.conn, &apipb.ReadRequest{Spans: prefixK(), Limit: 1})
		},
		"pages without a limit": func() string {
			return a.pages(a.conn, &apipb.ReadRequest{Spans: prefixK(), MaxBytes: 1})
		},
		"pages of two spans": func() string {
			spans := []*apipb.Span{{Prefix: keyA}, {Prefix: keyB}, {Prefix: keyZ}}
			return a.pages(a.conn, &apipb.ReadRequest{Spans: spans, MaxBytes: 1})
		},
		"a listing":        func() string { return a.list("prefix=k/&limit=1") },
		"a view of a key":  view(&apipb.ReadRequest{Keys: [][]byte{keyA}}),
		"a view of keys":   view(&apipb.ReadRequest{Keys: [][]byte{keyA, keyB}}),
		"a view of a span": view(&apipb.ReadRequest{Spans: []*apipb.Span{{Prefix: keyA}}}),
		"an empty view":    view(&apipb.ReadRequest{}),
		"a view in a batch": func() string {
			read := &apipb.ReadRequest{Keys: [][]byte{keyA}}
			call := &apipb.BatchCall{Request: &apipb.BatchCall_Read{Read: read}}
			batch := &apipb.BatchRequest{Calls: []*apipb.BatchCall{call, call}}
			results, err := batches.Batch(asView(ctx, "1"), batch)
			for w.check(err); ; {
				message, err := results.Recv()
				w.check(err)
				for _, result := range message.Results {
					if result.Index == 1 {
						return rest(result.GetRead(), nil)
					}
				}
			}
		},
		"kv get":    func() string { return a.flotilla("kv", "get", "k/a", "k/z") },
		"kv export": func() string { return a.flotilla("kv", "export", "--prefix", "k/") },
		"the console": func() string {
			store, err := console.Open(ctx, "", false)
			w.check(err)
			var versions []uint64
			_, err = store.Keys(ctx, nil, 10, func(e browse.Entry) { versions = append(versions, e.Version) })
			return fmt.Sprint(versions, err)
		},
	}
}

func TestNoReadMissesAWriteThatAFastClockHasDated(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a := newApart(t, w)
		for name, read := range a.readers() {
			for round := range 5 {
				time.Sleep(17 * time.Millisecond) // to another phase of the nodes' heartbeats
				value := fmt.Sprint(name, " ", round)
				version := a.put(keyZ, value)
				got := read()
				if !strings.Contains(got, value) && !strings.Contains(got, fmt.Sprint(uint64(version))) {
					t.Errorf("%s missed the write of %q: %s", name, value, got)
				}
			}
		}
		written := hlc.Timestamp(a.put(keyZ, "last"))
		w.check(a.Go("agent", a.Bucket(), func(ctx context.Context, tool Tool) error {
			r, err := agent.Run(ctx, tool.Client, agent.Config{
				Backup: tool.Backup, Logger: tool.Logger, Every: time.Hour,
				Retention: history.Retention{Keep: 24 * time.Hour},
			})
			if err == nil && r.Checkpoint < written {
				err = fmt.Errorf("the backup ends at %v, before the write at %v", r.Checkpoint, written)
			}
			return err
		}).Wait())
	})
}

// The clocks of the silent nodes are unknown, so a newer version in their range might have been
// acknowledged before the snapshot was taken.
func TestAPISnapshotsBesideAnUnavailableRangeFailOnlyThere(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, ctx := newApart(t, w), t.Context()
		a.pages(a.conn, &apipb.ReadRequest{Spans: prefixK()}) // fills the range cache
		for _, n := range a.Nodes[3:] {
			w.Cut(n, a.Site, w.Clients)
		}
		time.Sleep(5 * time.Second)
		view, err := a.conn.Read(asView(ctx, "0"), &apipb.ReadRequest{Keys: [][]byte{keyA}})
		w.check(err)
		page, err := a.conn.Read(ctx, &apipb.ReadRequest{Spans: prefixK(), Limit: 1})
		w.check(err)
		for _, n := range a.Nodes[3:] {
			w.Heal(n, a.Site, w.Clients)
		}
		inView := func(keys ...[]byte) *apipb.ReadRequest {
			return &apipb.ReadRequest{Keys: keys, Snapshot: view.Snapshot, ViewToken: view.GetViewToken()}
		}
		a.put(keyB, "second")
		if got := a.pages(a.conn, inView(keyB, keyZ)); got != "firstfirst" {
			t.Errorf("the view has read %q", got)
		}
		a.put(keyZ, "second")
		for _, r := range []*apipb.ReadRequest{
			inView(keyZ), inView(keyA, keyZ), {Spans: prefixK(), Cursor: page.Cursor},
		} {
			if got, err := a.conn.Read(ctx, r); status.Code(err) != codes.Unavailable {
				t.Errorf("%v returned %v, %v", r, got, err)
			}
		}
		other := inView(keyA)
		other.Snapshot--
		if _, err := a.conn.Read(ctx, other); status.Code(err) != codes.InvalidArgument {
			t.Errorf("a read with the token of another snapshot returned %v", err)
		}
	})
}
