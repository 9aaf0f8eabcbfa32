package history

import (
	"bytes"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Caller is who caused an event. Either field may be unknown.
type Caller struct{ User, Address string }

// Deleted records a page of a range deletion of native keys. start and end are internal keys.
func (r *Recorder) Deleted(by Caller, start, end []byte, keys int) {
	if keys <= 0 || !isUserKey(start) {
		return
	}
	e := by.event(eventkind.Delete, deletedText(uint64(keys), ""))
	if e.Keys = uint64(keys); isUserKey(end) {
		setKeys(e, start[1:], end[1:])
	} else {
		setKeys(e, start[1:], nil)
	}
	r.events.add(e, summary{after: " more range deletions, or pages of them"})
}

func (c Caller) event(kind, text string) *activitypb.Event {
	return &activitypb.Event{Kind: kind, Text: text, User: c.User, Address: c.Address}
}

func deletedText(keys uint64, keyspace string) string {
	if keyspace != "" {
		keyspace = " in keyspace " + keyspace
	}
	return "deleted " + humanize.Plural(keys, "key") + keyspace
}

// DeletedInKeyspace records a range deletion in an etcd keyspace. key and rangeEnd are as in etcd's
// request, where a zero byte means unbounded.
func (r *Recorder) DeletedInKeyspace(by Caller, name string, key, rangeEnd []byte, keys int64) {
	if keys <= 0 {
		return
	}
	bound := func(key []byte) []byte {
		if bytes.Equal(key, []byte{0}) {
			return nil
		}
		return key
	}
	e := by.event(eventkind.Delete, deletedText(uint64(keys), name))
	e.Keyspace, e.Keys = name, uint64(keys)
	setKeys(e, bound(key), bound(rangeEnd))
	r.events.add(e, summary{after: " more range deletions in keyspace " + name, keyspace: name})
}

// Compacted records that a client has compacted a keyspace.
func (r *Recorder) Compacted(by Caller, name string, revision int64) {
	r.keyspaceEvent(by, eventkind.Keyspace, name,
		fmt.Sprintf("compacted keyspace %s to revision %d", name, revision))
}

func (r *Recorder) keyspaceEvent(by Caller, kind, name, text string) {
	e := by.event(kind, text)
	e.Keyspace = name
	r.events.add(e, summary{after: " more changes to keyspaces"})
}

// Procedure records a procedure that a tool such as "flotilla etcd" has submitted to a keyspace,
// unless it is an ordinary write. Its outcome is not known yet.
func (r *Recorder) Procedure(by Caller, head, request []byte) {
	name, kind, what := keyspaceName(head), eventkind.Keyspace, ""
	decode := func(m proto.Message) bool { return proto.Unmarshal(request[1:], m) == nil }
	switch keyspace.Kind(request) {
	case "settings":
		if s := new(metapb.KeyspaceSettings); decode(s) && s.GetRemoved() {
			what = "requested the removal of keyspace " + name
		} else {
			what = "requested to create or configure keyspace " + name + describeSettings(s)
		}
	case "compact":
		if c := new(pb.CompactionRequest); decode(c) {
			what = fmt.Sprintf("requested a compaction of keyspace %s to revision %d", name, c.Revision)
		}
	case "delete":
		if d := new(pb.DeleteRangeRequest); decode(d) && len(d.RangeEnd) > 0 {
			kind, what = eventkind.Delete, "requested a range deletion in keyspace "+name
		}
	case "import", "restore":
		kind, what = eventkind.Restore, "loading keyspace "+name+" from a snapshot or backup"
		if !r.loads.begin(name, r.cfg.Now()) {
			return
		}
	}
	if what != "" {
		r.keyspaceEvent(by, kind, name, what)
	}
}

func describeSettings(s *metapb.KeyspaceSettings) (text string) {
	if s.QuotaBytes != nil {
		text += ", quota " + humanize.Bytes(s.GetQuotaBytes())
	}
	if s.KeepSeconds != nil {
		text += fmt.Sprintf(", retention %ds", s.GetKeepSeconds())
	}
	if s.GetKeepRevisions() > 0 {
		text += fmt.Sprintf(", retention %d revisions", s.GetKeepRevisions())
	}
	if s.GetMaxTxnOps() > 0 {
		text += fmt.Sprintf(", at most %d operations per transaction", s.GetMaxTxnOps())
	}
	if s.GetMaxRequestBytes() > 0 {
		text += ", requests up to " + humanize.Bytes(s.GetMaxRequestBytes())
	}
	return text
}

// loadGap is the pause after which pages for the same keyspace belong to a new import or restore.
const loadGap = 30 * time.Second

// keyspaceLoads recognizes the first page of an import or restore. It remembers only the latest
// one; the log summarizes concurrent ones.
type keyspaceLoads struct {
	mu   sync.Mutex
	name string
	at   time.Time
}

func (l *keyspaceLoads) begin(name string, now time.Time) (first bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	first = name != l.name || now.Sub(l.at) > loadGap
	l.name, l.at = name, now
	return first
}
