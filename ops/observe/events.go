package observe

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// EventsOptions configures Events. Its zero value selects all events.
type EventsOptions struct {
	Limit    int // only the newest; 0: all
	Since    time.Time
	Kinds    []string // from package eventkind
	Node     uint64   // only events that involve this node
	Range    uint64
	Keyspace string
	// After is for following the log: pass an empty Cursor first, and then the one in the previous
	// report. Each event is then reported once, when it is final, which takes up to five seconds
	// for a summary. If After is nil, the report includes summaries that are still growing.
	After Cursor
}

// Cursor is a position in each node's event log.
type Cursor map[uint64]position

type position struct{ incarnation, sequence uint64 }

// Events is the merged event log.
type Events struct {
	Coverage
	Events []Event `json:"events"` // oldest first
	Cursor Cursor  `json:"-"`
}

// Event is something that happened in the cluster.
type Event struct {
	Time    time.Time `json:"time"`
	Node    uint64    `json:"node"` // that recorded it
	Kind    string    `json:"kind"`
	Text    string    `json:"text"` // a complete description, with the keys and the user
	Warning bool      `json:"warning"`
	// Count is 1, or the number of events that this one summarizes.
	Count uint64 `json:"count"`

	Range      uint64   `json:"range,omitempty"`
	OtherRange uint64   `json:"other_range,omitempty"` // the right half of a split or merge
	Peers      []uint64 `json:"peers,omitempty"`       // the other nodes involved
	User       string   `json:"user,omitempty"`
	Address    string   `json:"address,omitempty"` // of the client that caused it
	Keyspace   string   `json:"keyspace,omitempty"`
	Start      *Key     `json:"start,omitempty"` // a split's key, or the start of a deletion
	End        *Key     `json:"end,omitempty"`   // the end of a deletion; absent if unbounded
	Deleted    uint64   `json:"deleted_keys,omitempty"`

	action string // Text without the keys and the caller
}

// Events reports the events that the caller may see.
func (o *Observer) Events(ctx context.Context, opts EventsOptions) (*Events, error) {
	for _, kind := range opts.Kinds {
		if !slices.Contains(eventkind.All(), kind) {
			return nil, status.Errorf(codes.InvalidArgument,
				"unknown kind of event %q: the kinds are %s",
				kind, strings.Join(eventkind.All(), ", "))
		}
	}
	replies, cov, err := collect(ctx, o, func(
		ctx context.Context, conn grpc.ClientConnInterface, node uint64,
	) (*activitypb.EventsReply, error) {
		return activitypb.NewHistoryClient(conn).Events(ctx, &activitypb.EventsRequest{
			NodeId: node, SinceUnixMicros: unixMicros(opts.Since), Kinds: opts.Kinds,
			OfNode: opts.Node, OfRange: opts.Range, OfKeyspace: opts.Keyspace,
			Limit: uint32(opts.Limit), FinalOnly: opts.After != nil,
			Incarnation: opts.After[node].incarnation, AfterSequence: opts.After[node].sequence,
		})
	})
	if err != nil {
		return nil, err
	}
	all := &Events{Coverage: cov, Events: []Event{}, Cursor: Cursor{}}
	maps.Copy(all.Cursor, opts.After) // keeps the positions of the nodes that did not answer
	for _, r := range replies {
		all.Cursor[r.GetNodeId()] = position{r.GetIncarnation(), r.GetLastSequence()}
		for _, e := range r.GetEvents() {
			all.Events = append(all.Events, newEvent(r.GetNodeId(), e))
		}
	}
	slices.SortStableFunc(all.Events, func(a, b Event) int { return a.Time.Compare(b.Time) })
	if all.Events = dropRetries(all.Events); opts.Limit > 0 {
		all.Events = all.Events[max(0, len(all.Events)-opts.Limit):]
	}
	return all, nil
}

// dropRetries lists a request about a keyspace once. Each node that a client tries records it,
// because a node cannot yet tell whether it will execute it. The events must be in order of time.
func dropRetries(events []Event) []Event {
	const retryWithin = 5 * time.Second
	latest := map[string]Event{} // by keyspace
	return slices.DeleteFunc(events, func(e Event) bool {
		if e.Kind != eventkind.Keyspace || e.Keyspace == "" || e.Range != 0 {
			return false
		}
		before := latest[e.Keyspace]
		latest[e.Keyspace] = e
		return e.action == before.action && e.User == before.User && e.Node != before.Node &&
			e.Time.Sub(before.Time) < retryWithin
	})
}

func newEvent(node uint64, e *activitypb.Event) Event {
	out := Event{
		Time: time.UnixMicro(e.GetUnixMicros()), Node: node, Kind: Escape(e.GetKind()),
		Warning: e.GetWarning(), Count: max(1, e.GetCount()), Range: e.GetRangeId(),
		OtherRange: e.GetOtherRangeId(), Peers: e.GetPeers(), User: e.GetUser(),
		Address: e.GetAddress(), Keyspace: e.GetKeyspace(), Deleted: e.GetKeys(),
		action: e.GetText(),
	}
	text := e.GetText()
	if e.Start != nil {
		out.Start = new(newKey(e.GetKeyspace(), e.GetStart(), e.GetTruncated()))
		if len(e.GetEnd()) > 0 {
			out.End = new(newKey(e.GetKeyspace(), e.GetEnd(), e.GetTruncated()))
		}
		if e.GetKind() == eventkind.Quota {
			text = fmt.Sprintf("the prefix %q %s", e.GetStart(), text)
		} else {
			text += describeKeys(e)
		}
	}
	if out.Keyspace != "" && (out.Kind == eventkind.Election || out.Kind == eventkind.Move) {
		text += fmt.Sprintf(" (keyspace %s)", out.Keyspace)
	}
	switch {
	case e.GetUser() != "":
		text += fmt.Sprintf(" (by %s)", e.GetUser())
	case e.GetAddress() != "":
		text += fmt.Sprintf(" (from %s)", e.GetAddress())
	}
	out.Text = Escape(text)
	return out
}

// describeKeys returns the phrase that adds an event's keys to its text.
func describeKeys(e *activitypb.Event) (text string) {
	start, end := e.GetStart(), e.GetEnd()
	switch {
	case e.GetKind() != eventkind.Delete:
		text = " at " + strconv.Quote(string(start))
	case len(start) == 0 && len(end) == 0:
		text = " with any prefix"
	case len(end) == 0:
		text = fmt.Sprintf(" from %q to the end", start)
	case isPrefixSpan(start, end) && !e.GetTruncated():
		text = fmt.Sprintf(" with prefix %q", start)
	default:
		text = fmt.Sprintf(" from %q to %q", start, end)
	}
	if e.GetTruncated() {
		text += " (shortened)"
	}
	return text
}

// isPrefixSpan reports whether [start, end) holds exactly the keys that begin with start.
func isPrefixSpan(start, end []byte) bool {
	last := len(end) - 1
	return len(start) == len(end) && bytes.Equal(start[:last], end[:last]) &&
		start[last]+1 == end[last]
}
