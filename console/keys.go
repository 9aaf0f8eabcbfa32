package console

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/browse"
)

// maxValueBytes is the length to which a value is truncated, and so the largest that can be edited.
const maxValueBytes = 1 << 20

// hexBytes is hex in JSON, which lets any bytes pass through JavaScript unchanged.
type hexBytes []byte

// MarshalText implements encoding.TextMarshaler.
func (b hexBytes) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, b), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (b *hexBytes) UnmarshalText(text []byte) (err error) {
	*b, err = hex.AppendDecode(nil, text)
	return err
}

// keyEntry is the JSON form of a browse.Entry. Versions are strings, because JavaScript rounds
// large numbers.
type keyEntry struct {
	Key     hexBytes  `json:"key_hex"`
	Folder  bool      `json:"folder,omitempty"`
	Value   hexBytes  `json:"value_hex"`
	Size    int       `json:"size"`
	Absent  bool      `json:"absent,omitempty"`
	Version uint64    `json:"version,string"`
	ReadAt  uint64    `json:"read_at,string,omitzero"`
	Time    time.Time `json:"time,omitzero"`
	Expires time.Time `json:"expires,omitzero"`
	Lease   string    `json:"lease,omitempty"`

	ReadOnly       bool   `json:"read_only,omitempty"`
	Attached       bool   `json:"attached,omitempty"`
	Session        string `json:"session,omitempty"`
	SessionName    string `json:"session_name,omitempty"`
	SessionUnknown bool   `json:"session_unknown,omitempty"`
}

func newKeyEntry(e browse.Entry) keyEntry {
	out := keyEntry{
		Key: e.Key, Value: e.Value, Size: e.Size, Absent: e.Absent, Version: e.Version,
		ReadAt: e.ReadAt, Time: e.Time, Expires: e.Expires, Attached: e.Attached,
	}
	if e.Lease != 0 {
		out.Lease = fmt.Sprintf("%x", e.Lease)
	}
	return out
}

func newKeyEntries(entries []browse.Entry) []keyEntry {
	out := make([]keyEntry, len(entries))
	for i, e := range entries {
		out[i] = newKeyEntry(e)
	}
	return out
}

// keysRequest holds the query parameters that the routes of the Keys page share.
type keysRequest struct {
	*http.Request
	store             *browse.Store
	key, prefix, from []byte
}

func parseKeysRequest(b *browse.Browser, r *http.Request) (k keysRequest, err error) {
	var errs [3]error
	k.key, errs[0] = HexParam(r, "key")
	k.prefix, errs[1] = HexParam(r, "prefix")
	k.from, errs[2] = HexParam(r, "from")
	if err := cmp.Or(errs[:]...); err != nil {
		return k, err
	}
	query := r.URL.Query()
	k.Request = r
	k.store, err = b.Open(r.Context(), query.Get("keyspace"), query.Get("stale") == "1")
	return k, err
}

func (s *Server) addKeys(b *browse.Browser) {
	s.AddPage(Page{
		Name: "keys", Title: "Keys", Module: "/assets/keys.js", Style: "/assets/browse.css",
	})
	s.Handle("GET /api/keys/keyspaces", func(r *http.Request) (any, error) {
		names, err := b.Keyspaces(r.Context(), true)
		return map[string]any{"keyspaces": append([]string{}, names...)}, err
	})
	// The editor checks a TTL before it asks for confirmation.
	s.Handle("GET /api/keys/ttl", func(r *http.Request) (any, error) {
		ttl, err := parseTTL(r.URL.Query().Get("ttl"))
		return map[string]string{"ttl": humanize.Period(ttl)}, err
	})
	for pattern, h := range map[string]func(keysRequest) (any, error){
		"GET /api/keys/list": listKeys, "GET /api/keys/value": getKey,
		"GET /api/keys/history": keyHistory, "POST /api/keys/write": writeKey,
	} {
		s.Handle(pattern, func(r *http.Request) (any, error) {
			k, err := parseKeysRequest(b, r)
			if err != nil {
				return nil, err
			}
			return h(k)
		})
	}
	s.HandleStream("GET /api/keys/follow", func(r *http.Request, send func(any) error) error {
		k, err := parseKeysRequest(b, r)
		if err != nil {
			return err
		}
		return k.store.Follow(r.Context(), k.prefix, func(changes []browse.Entry, total int) error {
			return send(map[string]any{"changes": newKeyEntries(changes), "total": total})
		})
	})
}

func listKeys(k keysRequest) (any, error) {
	items, next, err := k.store.List(k.Context(), k.prefix, k.from)
	out := make([]keyEntry, len(items))
	for i, item := range items {
		out[i] = newKeyEntry(item.Truncate(0))
		out[i].Folder = item.Folder
	}
	return map[string]any{"items": out, "next": hexBytes(next)}, err
}

func getKey(k keysRequest) (any, error) {
	e, err := k.store.Get(k.Context(), k.key)
	if err != nil {
		return nil, err
	}
	out := newKeyEntry(e.Truncate(maxValueBytes))
	out.ReadOnly = k.store.ReadOnly(k.key)
	// The value is useful even if the sessions are unavailable.
	session, known, _ := k.store.SessionOf(k.Context(), e)
	if out.SessionUnknown = !known; session != nil {
		out.Session, out.SessionName = session.ID.String(), cmp.Or(session.Name, session.Process)
	}
	if !known {
		out.Attached, _ = k.store.Attached(k.Context(), k.key)
	}
	return out, nil
}

func keyHistory(k keysRequest) (any, error) {
	before, err := strconv.ParseUint(cmp.Or(k.URL.Query().Get("before"), "0"), 10, 64)
	if err != nil {
		return nil, Errorf(http.StatusBadRequest, "the parameter before must be a version, in decimal")
	}
	versions, more, err := k.store.History(k.Context(), k.key, before)
	return map[string]any{"versions": newKeyEntries(versions), "more": more}, err
}

func parseTTL(text string) (time.Duration, error) {
	ttl, ok := humanize.ParseTTL(text)
	if !ok {
		return 0, Errorf(http.StatusBadRequest, "the TTL %q is not valid: enter a duration from 1ms to 90 years, such as 30s, 15m or 7d, or none for a key that never expires", text)
	}
	return ttl, nil
}

// writeKey has no unconditional form: without expect, the key must not exist.
func writeKey(k keysRequest) (_ any, err error) {
	var w struct {
		Value     *hexBytes `json:"value_hex"`
		Expect    uint64    `json:"expect,string"`
		RestoreAt uint64    `json:"restore_at,string"`
		Delete    bool      `json:"delete"`
		Detach    bool      `json:"detach"`
		TTL       *string   `json:"ttl"`
	}
	if err := ReadJSON(k.Request, &w); err != nil {
		return nil, err
	}
	write := browse.Write{
		Key: k.key, Expect: w.Expect, RestoreAt: w.RestoreAt, Delete: w.Delete, Detach: w.Detach,
	}
	if w.Value != nil {
		write.Value = *w.Value
	} else if w.RestoreAt == 0 && !w.Delete {
		return nil, Errorf(http.StatusBadRequest, "the write has no value: give value_hex, restore_at or delete")
	}
	if w.TTL != nil {
		if write.TTL, err = parseTTL(*w.TTL); err != nil {
			return nil, err
		}
	}
	version, err := k.store.Write(k.Context(), write)
	if errors.Is(err, browse.ErrUnchanged) {
		return map[string]bool{"unchanged": true}, nil
	}
	return map[string]string{"version": strconv.FormatUint(version, 10)}, err
}
