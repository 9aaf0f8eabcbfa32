package api

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// refuseMissing rejects a field that the caller has named but has no value for, probably because a
// variable was not set. protojson takes it for an omitted field, and the call would then lose a
// condition, a TTL, a session or a bound. body must be valid JSON, and request its decoded form.
func refuseMissing(body []byte, request proto.Message) error {
	if !bytes.Contains(body, []byte("null")) && !bytes.Contains(body, []byte(`""`)) {
		return nil // as for nearly every request, which so avoids a pass over its fields
	}
	const space = " \t\r\n"
	for {
		field, rest, found := nextString(body)
		if !found {
			return nil
		}
		value, named := bytes.CutPrefix(bytes.TrimLeft(rest, space), []byte(":"))
		switch body = bytes.TrimLeft(value, space); {
		case !named:
		case bytes.HasPrefix(body, []byte("null")) && !mayBeNull(string(field), request):
			return invalidf("the field %q is null: give it a value, or omit it", field)
		case bytes.HasPrefix(body, []byte(`""`)) && needsValue(string(field), request):
			return invalidf("the field %q is empty: give it a value, or omit it", field)
		}
	}
}

// mayBeNull reports whether a field only selects or pages what is read, so that null means no more
// than the empty value does. Generated clients send it for such fields.
func mayBeNull(field string, request proto.Message) bool {
	switch field {
	case "start", "end", "prefix":
		_, deletes := request.(*apipb.DeleteRangeRequest)
		return !deletes
	case "span", "spans", "keys", "limit", "reverse", "keys_only", "keysOnly", "cursor", "name",
		"max_bytes", "maxBytes", "max_read_bytes", "maxReadBytes", "retry_token", "retryToken",
		"view_token", "viewToken", "delimiter":
		return true
	}
	return false
}

// needsValue reports whether a request would be less safe than intended with an empty field.
func needsValue(field string, request proto.Message) bool {
	r, deletes := request.(*apipb.DeleteRangeRequest)
	if !deletes {
		return field == "request_id" || field == "requestId"
	}
	// checkSides refuses the other empty bounds.
	prefixed := len(r.Span.GetPrefix()) > 0
	return field == "prefix" && (r.FromStart || r.ToEnd) ||
		field == "start" && prefixed && !r.FromStart || field == "end" && prefixed && !r.ToEnd
}
