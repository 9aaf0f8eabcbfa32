package api

import (
	"encoding/base64"
	"os"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A token decodes to what was encoded, and only for its own purpose. No payload makes the decoder
// panic, even with a valid checksum.
func FuzzToken(f *testing.F) {
	f.Add(uint64(0), []byte("k"), []byte{})
	f.Add(uint64(1<<64-1), []byte("\x00\xff"), []byte{1, 2, 3, 200})
	f.Fuzz(func(t *testing.T, n uint64, key, payload []byte) {
		s, purpose := &Server{}, []byte("purpose")
		want := token{numbers: [3]uint64{n, n / 3, 1}, keys: [][]byte{append(key, 0)}}
		text := s.encodeToken(purpose, want)
		if got, ok := decodeToken(s.cfg.Cluster, purpose, text); !ok || !reflect.DeepEqual(got, want) {
			t.Errorf("%v decodes to %v, %v", want, got, ok)
		}
		if _, ok := decodeToken(s.cfg.Cluster, nil, text); ok {
			t.Error("the token serves another purpose")
		}
		decodeToken(s.cfg.Cluster, purpose,
			base64.RawURLEncoding.EncodeToString(
				append(payload, checksum(s.cfg.Cluster, purpose, payload)...)))
	})
}

// Both decoders accept a request or refuse it with a code.
func FuzzRequest(f *testing.F) {
	f.Add([]byte(`{"writes":[{"key":"a","put":"b\\\"{"}],"snapshot":"1"}`))
	f.Add([]byte("\x3a\x06\x0a\x01a\x12\x01b"))
	f.Add([]byte("\x3a\x02\x78\x01"))
	f.Add([]byte(`{"calls":[{"read":{"keys":["YQ=="]}},{"read":1},null]}`))
	f.Add([]byte("\x0a\x05\x0a\x03\x0a\x01a\x0a\x02\x78\x01"))
	s := &Server{text: newTextEncoding()}
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, err := range []error{
			decode(data, &apipb.CommitRequest{}),
			(&httpCall{call: &call{s: s}}).decodeJSON(data, &apipb.CommitRequest{}),
			(&httpCall{call: &call{s: s}, text: true}).decodeJSON(data, &apipb.CommitRequest{}),
			(&httpCall{call: &call{s: s}}).decodeJSON(data, &apipb.BatchRequest{}),
			(&call{s: s}).decodeEach(&apipb.BatchRequest{}, splitProtobuf(data), decode, nil),
		} {
			if err != nil && errorOf(err).Code == apipb.Code_INTERNAL {
				t.Errorf("%q: %v", data, err)
			}
		}
	})
}

func TestStatusesAreThoseOfTheProtoFile(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../proto/apipb/flotilla.proto")
	if err != nil {
		t.Fatal(err)
	}
	listed := regexp.MustCompile(`// (\d{3}), (\w+)\.(?:.*\n +//)*.*\n +(\w+) =`).FindAllStringSubmatch(string(text), -1)
	if len(listed) != len(apipb.Code_value)-1 {
		t.Errorf("%d codes have statuses", len(listed))
	}
	for _, m := range listed {
		web, code := statusOf(apipb.Code(apipb.Code_value[m[3]]))
		if strconv.Itoa(web) != m[1] || !strings.EqualFold(code.String(), strings.ReplaceAll(m[2], "_", "")) {
			t.Errorf("%s has the statuses %d and %v", m[3], web, code)
		}
	}
}
