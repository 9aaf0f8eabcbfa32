package api

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/http"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// This file serves /v1/keys, which maps plain HTTP to Read and Commit.

// defaultListLimit is the number of keys in a listing without a limit.
const defaultListLimit = 1000

// parseKey returns the key in the path, or else in the parameter "key". That is for keys such as
// "a/../b", which clients and proxies would change in a path.
func (h *httpCall) parseKey(parameters ...string) (key []byte, err error) {
	path, inPath := strings.CutPrefix(h.r.URL.Path, "/v1/keys/")
	if inPath {
		return []byte(path), h.parseQuery(parameters...)
	}
	err = h.parseQuery(append(parameters, "key")...)
	return []byte(h.query.Get("key")), err
}

// getKeys serves GET and HEAD.
func (h *httpCall) getKeys() error {
	if h.r.URL.Path == "/v1/keys" && !h.r.URL.Query().Has("key") {
		return h.list()
	}
	key, err := h.parseKey()
	if err != nil {
		return err
	}
	got, err := h.read(&apipb.ReadRequest{Keys: [][]byte{key}})
	if err != nil {
		return err
	}
	if len(got.Rows) == 0 {
		return errorf(apipb.Code_NOT_FOUND, "the key %.80q does not exist", key)
	}
	row, header := got.Rows[0], h.w.Header()
	tags := h.r.Header["If-Match"]
	if tags != nil && !h.matches(parseTags(tags, false), row.Version) {
		return errorf(apipb.Code_CONDITION_FAILED, "If-Match does not hold: the key is at version %d", row.Version)
	}
	header.Set("ETag", etag(row.Version))
	if row.ExpiresMs != 0 {
		header.Set("Flotilla-Expires-Ms", strconv.FormatUint(row.ExpiresMs, 10))
	}
	if h.matches(parseTags(h.r.Header["If-None-Match"], true), row.Version) {
		h.w.WriteHeader(http.StatusNotModified)
		return nil
	}
	return h.write("application/octet-stream", row.Value)
}

// writeKey serves PUT and DELETE.
func (h *httpCall) writeKey() (err error) {
	w := &apipb.Write{Operation: &apipb.Write_Delete{Delete: true}}
	request := &apipb.CommitRequest{Writes: []*apipb.Write{w}}
	if h.r.Method == http.MethodDelete {
		w.Key, err = h.parseKey()
	} else if w.Key, err = h.parseKey("ttl"); err == nil {
		err = h.parsePut(w)
	}
	var lists []listCondition
	if err == nil {
		request.Conditions, lists, err = h.conditions(w.Key)
	}
	if err == nil {
		request.RequestId, err = h.idempotencyKey()
	}
	if err != nil {
		return err
	}
	h.locks = lockCalls{declared: true} // no lock uses this route
	done, err := h.commitIf(request, lists)
	if err != nil {
		return err
	}
	if h.r.Method == http.MethodPut {
		h.w.Header().Set("ETag", etag(done.Version))
	}
	h.w.WriteHeader(http.StatusNoContent)
	return nil
}

func (h *httpCall) parsePut(w *apipb.Write) error {
	if h.r.Header.Get("Content-Range") != "" {
		return invalidf("a PUT replaces the whole value: send it without Content-Range")
	}
	if h.query.Has("ttl") {
		ttl, err := h.duration("ttl")
		if err != nil {
			return err
		}
		w.Lifetime = &apipb.Write_TtlMs{TtlMs: uint64(ttl.Milliseconds())}
	}
	value, err := h.readBody()
	w.Operation = &apipb.Write_Put{Put: value}
	return err
}

// idempotencyKey returns the request ID in the header, which may be quoted.
func (h *httpCall) idempotencyKey() (string, error) {
	values := h.r.Header["Idempotency-Key"]
	if values == nil {
		return "", nil
	}
	if id := strings.Trim(values[0], `"`); id != "" && len(values) == 1 && utf8.ValidString(id) {
		return id, nil
	}
	return "", invalidf("Idempotency-Key is empty, repeated or not text: give one random ID, such as a UUID")
}

// listing is the response to GET /v1/keys.
type listing struct {
	Rows     []listedRow `json:"rows"`
	Snapshot uint64      `json:"snapshot,string"`
	Cursor   string      `json:"cursor"`
}

// listedRow has text as it is and other bytes in base64, as "flotilla kv export" does.
type listedRow struct {
	Key       *string `json:"key,omitempty"`
	KeyB64    []byte  `json:"key_b64,omitempty"`
	Value     *string `json:"value,omitempty"`
	ValueB64  []byte  `json:"value_b64,omitempty"`
	Version   uint64  `json:"version,string,omitempty"`
	ExpiresMs uint64  `json:"expires_ms,string,omitempty"`
	IsPrefix  bool    `json:"is_prefix,omitempty"`
}

func textOrBytes(b []byte) (*string, []byte) {
	if utf8.Valid(b) {
		return new(string(b)), nil
	}
	return nil, b
}

func (h *httpCall) list() error {
	request, err := h.parseListing()
	if err != nil {
		return err
	}
	got, err := h.read(request)
	if err != nil {
		return err
	}
	out := listing{
		Rows: make([]listedRow, len(got.Rows)), Snapshot: got.Snapshot, Cursor: got.Cursor,
	}
	for i, row := range got.Rows {
		to := &out.Rows[i]
		to.Version, to.ExpiresMs, to.IsPrefix = row.Version, row.ExpiresMs, row.GetIsPrefix()
		if to.Key, to.KeyB64 = textOrBytes(row.Key); !request.KeysOnly && !to.IsPrefix {
			to.Value, to.ValueB64 = textOrBytes(row.Value)
		}
	}
	var body bytes.Buffer
	if err := json.NewEncoder(&body).Encode(out); err != nil {
		return err
	}
	return h.write(jsonType, body.Bytes())
}

func (h *httpCall) parseListing() (*apipb.ReadRequest, error) {
	err := h.parseQuery(
		"prefix", "start", "end", "delimiter", "limit", "reverse", "keys_only", "cursor")
	q := h.query
	request := &apipb.ReadRequest{
		Limit: defaultListLimit, Cursor: q.Get("cursor"), Spans: []*apipb.Span{{
			Prefix: []byte(q.Get("prefix")), Start: []byte(q.Get("start")), End: []byte(q.Get("end")),
		}},
		Delimiter: []byte(q.Get("delimiter")),
	}
	if q.Has("limit") {
		limit, invalid := strconv.ParseUint(q.Get("limit"), 10, 32)
		if request.Limit = uint32(limit); invalid != nil || limit == 0 {
			err = cmp.Or(err, invalidf("limit is %q: give a positive number of keys", q.Get("limit")))
		}
	}
	flag := func(name string) bool {
		set, invalid := strconv.ParseBool(cmp.Or(q.Get(name), strconv.FormatBool(q.Has(name))))
		if invalid != nil {
			err = cmp.Or(err, invalidf("%s is %q: give true or false", name, q.Get(name)))
		}
		return set
	}
	request.Reverse, request.KeysOnly = flag("reverse"), flag("keys_only")
	return request, err
}
