package history

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// Each kind of event has its own ring, so a storm can push out only events of its own kind. Each
// also has a token bucket. Without a token, an event is held open for summaryPeriod, and similar
// events turn it into a summary. A rare event in the midst of a storm has nothing similar, and
// keeps its details.
//
// An event gets its sequence number when it becomes final, and never changes afterwards.

const (
	// eventsPerKind is the size of a ring.
	eventsPerKind = 500
	// The size of a token bucket. One fault can affect thousands of ranges, so their events get a
	// smaller one.
	rangeBurst = 10
	otherBurst = 50
	// summaryPeriod is how long a summary grows, and the time to earn one token.
	summaryPeriod = 5 * time.Second
	// maxSummaries limits the open summaries of one kind. Further events share a single one.
	maxSummaries = 16
	// pageGap is how long a range deletion stays open for its next page.
	pageGap = time.Second

	// Longer texts, names and keys are cut.
	maxText = 512
	maxName = 128
	maxKey  = 256
)

// summary is the text for several similar events, before and after their number. Events are similar
// if they have the same summary and user.
type summary struct {
	before, after string
	keyspace      string // set if the text names a keyspace
}

// openEvent is an event that may still grow.
type openEvent struct {
	event    *activitypb.Event
	summary  summary
	paged    bool // a range deletion that had a token; it absorbs only its own pages
	deadline time.Time
}

type kindLog struct {
	final  []*activitypb.Event // a ring, whose oldest event is at next
	next   int
	open   []*openEvent
	spent  float64 // tokens, as of usedAt
	usedAt time.Time
}

// eventLog holds a node's events. It is safe for concurrent use.
type eventLog struct {
	now func() time.Time

	mu       sync.Mutex
	kinds    map[string]*kindLog
	sequence uint64
}

// add records an event, which the caller must not use afterwards.
func (l *eventLog) add(e *activitypb.Event, s summary) {
	e.Text, e.User, e.Address = cut(e.Text, maxText), cut(e.User, maxName), cut(e.Address, maxName)
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.now()
	e.UnixMicros = now.UnixMicro()
	k := l.kinds[e.Kind]
	if k == nil {
		k = &kindLog{usedAt: now}
		l.kinds[e.Kind] = k
	}
	l.finishDue(k, now)
	switch {
	case k.addPage(e, now):
	case !k.takeToken(burstOf(e.Kind), now):
		k.summarize(e, s, now)
	case e.Kind == eventkind.Delete && e.Keyspace == "":
		k.open = append(k.open, &openEvent{event: e, paged: true, deadline: now.Add(pageGap)})
	default:
		l.finish(k, e)
	}
}

// cut returns valid UTF-8 of at most limit bytes, which protobuf requires of a string.
func cut(text string, limit int) string {
	const ellipsis = "…"
	if text = strings.ToValidUTF8(text, "?"); len(text) <= limit {
		return text
	}
	return strings.ToValidUTF8(text[:limit-len(ellipsis)], "") + ellipsis
}

func burstOf(kind string) float64 {
	if isAboutRanges(kind) {
		return rangeBurst
	}
	return otherBurst
}

func isAboutRanges(kind string) bool {
	return kind == eventkind.Election || kind == eventkind.Split || kind == eventkind.Merge ||
		kind == eventkind.Move
}

func (k *kindLog) takeToken(burst float64, now time.Time) bool {
	earned := float64(now.Sub(k.usedAt)) / float64(summaryPeriod)
	k.spent, k.usedAt = max(0, k.spent-earned), now
	if k.spent+1 > burst {
		return false
	}
	k.spent++
	return true
}

// addPage adds e to an open range deletion, if it is a later page of that deletion or of a
// neighboring range. The pages of a batch of ranges arrive in any order, so e may also join two.
func (k *kindLog) addPage(e *activitypb.Event, now time.Time) bool {
	i := slices.IndexFunc(k.open, func(o *openEvent) bool { return o.absorb(e, now) })
	if i < 0 {
		return false
	}
	joined := k.open[i]
	k.open = slices.DeleteFunc(k.open, func(o *openEvent) bool {
		if o == joined || !o.paged || !areNeighbors(joined.event, o.event) {
			return false
		}
		absorbed := joined.absorb(o.event, now)
		if absorbed {
			k.spent-- // return its token
		}
		return absorbed
	})
	return true
}

// absorb adds the keys of e to a range deletion that e belongs to, and reports whether it did.
func (o *openEvent) absorb(e *activitypb.Event, now time.Time) bool {
	d := o.event
	if !o.paged || e.Keyspace != "" || d.User != e.User || d.Address != e.Address {
		return false
	}
	switch {
	case bytes.Equal(d.End, e.End) && bytes.Compare(d.Start, e.Start) < 0: // a later page
	case endsAt(d, e.Start):
		d.End, d.Truncated = e.End, d.Truncated || e.Truncated
	case endsAt(e, d.Start):
		d.Start, d.Truncated = e.Start, d.Truncated || e.Truncated
	default:
		return false
	}
	d.Keys += e.Keys
	d.Text, o.deadline = deletedText(d.Keys, ""), now.Add(pageGap)
	return true
}

func endsAt(e *activitypb.Event, key []byte) bool {
	return len(e.End) > 0 && bytes.Equal(e.End, key)
}

func areNeighbors(a, b *activitypb.Event) bool { return endsAt(a, b.Start) || endsAt(b, a.Start) }

// summarize adds e to the open event that is similar to it, or opens it.
func (k *kindLog) summarize(e *activitypb.Event, s summary, now time.Time) {
	find := func(s summary, user string) int {
		return slices.IndexFunc(k.open, func(o *openEvent) bool {
			return !o.paged && o.summary == s && o.event.User == user
		})
	}
	i, summaries := find(s, e.User), 0
	for _, o := range k.open {
		if !o.paged {
			summaries++
		}
	}
	if i < 0 && summaries >= maxSummaries {
		s = summary{after: " more events of this kind"}
		e = &activitypb.Event{
			UnixMicros: e.UnixMicros, Kind: e.Kind, Warning: e.Warning, Keys: e.Keys, Count: 1,
			Text: "1 more event of this kind",
		}
		i = find(s, "")
	}
	if i < 0 {
		k.open = append(k.open, &openEvent{event: e, summary: s, deadline: now.Add(summaryPeriod)})
		return
	}
	first := k.open[i].event
	sum := &activitypb.Event{
		UnixMicros: first.UnixMicros, Kind: e.Kind, Warning: first.Warning || e.Warning,
		Count: max(1, first.Count) + 1, Keys: first.Keys + e.Keys, User: e.User,
		Keyspace: s.keyspace,
	}
	sum.Text = s.before + strconv.FormatUint(sum.Count, 10) + s.after
	if first.Address == e.Address {
		sum.Address = e.Address
	}
	if slices.Equal(first.Peers, e.Peers) {
		sum.Peers = e.Peers
	}
	k.open[i].event = sum
}

// finishDue makes the open events final whose time has come. REQUIRES: mu.
func (l *eventLog) finishDue(k *kindLog, now time.Time) {
	k.open = slices.DeleteFunc(k.open, func(o *openEvent) bool {
		if now.Before(o.deadline) {
			return false
		}
		l.finish(k, o.event)
		return true
	})
}

// finish numbers an event and puts it in its ring. REQUIRES: mu.
func (l *eventLog) finish(k *kindLog, e *activitypb.Event) {
	l.sequence++
	e.Sequence = l.sequence
	if len(k.final) < eventsPerKind {
		k.final = append(k.final, e)
		return
	}
	k.final[k.next], k.next = e, (k.next+1)%eventsPerKind
}

// read returns the final events above a sequence number in order of time, and the last sequence
// number. With open set, it includes the events that may still grow. The caller must not modify
// the events.
func (l *eventLog) read(after uint64, open bool) (events []*activitypb.Event, last uint64) {
	l.mu.Lock()
	now := l.now()
	for _, k := range l.kinds {
		l.finishDue(k, now)
		for _, e := range k.final {
			if e.Sequence > after {
				events = append(events, e)
			}
		}
		for _, o := range k.open {
			if open {
				events = append(events, proto.CloneOf(o.event))
			}
		}
	}
	last = l.sequence
	l.mu.Unlock()
	// Subtracting 1 wraps the sequence number of an open event around, so that it comes last.
	slices.SortFunc(events, func(a, b *activitypb.Event) int {
		return cmp.Or(cmp.Compare(a.UnixMicros, b.UnixMicros),
			cmp.Compare(a.Sequence-1, b.Sequence-1))
	})
	return events, last
}
