package api

import (
	"bytes"
	"encoding/json"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// decodeEach decodes the calls of a batch one by one, after the whole has failed to decode with
// cause. Only the malformed calls then fail. It returns cause if the batch itself is malformed.
func (c *call) decodeEach(
	batch *apipb.BatchRequest, calls [][]byte, decode func([]byte, proto.Message) error,
	cause error,
) error {
	if len(calls) > maxBatchCalls {
		return errTooManyCalls(len(calls))
	}
	batch.Reset()
	c.malformed = map[int]error{}
	for i, data := range calls {
		one := &apipb.BatchCall{}
		if err := decode(data, one); err != nil {
			one, c.malformed[i] = &apipb.BatchCall{}, err
		}
		batch.Calls = append(batch.Calls, one)
	}
	if len(c.malformed) == 0 {
		return cause
	}
	return nil
}

// splitJSON returns the calls of a batch, or nil if it has anything else.
func splitJSON(body []byte) (calls [][]byte) {
	d := json.NewDecoder(bytes.NewReader(body))
	next := func(want json.Token) bool {
		got, err := d.Token()
		return err == nil && got == want
	}
	var list []json.RawMessage
	if !next(json.Delim('{')) || !next("calls") || d.Decode(&list) != nil || !next(json.Delim('}')) ||
		len(bytes.TrimSpace(body[d.InputOffset():])) > 0 {
		return nil
	}
	for _, one := range list {
		calls = append(calls, one)
	}
	return calls
}

// splitProtobuf is like splitJSON.
func splitProtobuf(data []byte) (calls [][]byte) {
	const callsField = 1
	whole := eachField(data, func(number protowire.Number, nested []byte) bool {
		calls = append(calls, nested)
		return number == callsField && nested != nil
	})
	if !whole {
		return nil
	}
	return calls
}

// countBatchFields returns the calls of a batch, plus the list elements of their requests.
func countBatchFields(data []byte) (n int) {
	eachField(data, func(_ protowire.Number, one []byte) bool {
		n++
		eachField(one, func(_ protowire.Number, request []byte) bool {
			n += membudget.CountFields(request)
			return true
		})
		return true
	})
	return n
}

// eachField visits the fields of an encoded message while visit returns true, and reports whether
// it has reached the end. nested is nil unless the field has a length.
func eachField(data []byte, visit func(number protowire.Number, nested []byte) bool) bool {
	for len(data) > 0 {
		number, kind, tag := protowire.ConsumeTag(data)
		if tag < 0 {
			return false
		}
		n := protowire.ConsumeFieldValue(number, kind, data[tag:])
		if n < 0 {
			return false
		}
		var nested []byte
		if kind == protowire.BytesType {
			nested, _ = protowire.ConsumeBytes(data[tag:])
		}
		if !visit(number, nested) {
			return false
		}
		data = data[tag+n:]
	}
	return true
}
