package api

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// decodeBoth decodes a request whose keys are valid in both encodings.
func decodeBoth(t *testing.T, body string, request proto.Message) error {
	s := &Server{text: newTextEncoding()}
	base64 := (&httpCall{call: &call{s: s}}).unmarshal([]byte(body), request)
	text := (&httpCall{call: &call{s: s}, text: true}).unmarshal([]byte(body), request)
	if (base64 == nil) != (text == nil) {
		t.Errorf("%s: %v in base64, but %v as text", body, base64, text)
	}
	return text
}

func wantError(t *testing.T, body string, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
		t.Errorf("%s: got %v, want %q", body, err, want)
	}
}

func TestARangeDeletionHasAnOpenSideOnlyByName(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]string{
		`{"all":true}`: "",
		`{"all":true,"span":{"start":"","end":""}}`:                           "",
		`{"span":{"prefix":"log/"}}`:                                          "",
		`{"span":{"start":"log/","end":"log0"}}`:                              "",
		`{"span":{"start":"log/","end":""},"to_end":true}`:                    "",
		`{"span":{"end":"log/"},"fromStart":true}`:                            "",
		`{"span":{"prefix":"log/","start":"log/1234"},"to_end":true}`:         "",
		`{"span":{"prefix":"log/","start":"log/1234","end":"log0"}}`:          "",
		`{"span":{"prefix":"log/"},"from_start":true,"to_end":true}`:          "",
		`{"from_start":true,"to_end":true}`:                                   "set all",
		`{"span":{"prefix":""}}`:                                              "set all",
		`{"all":true,"span":{"prefix":"log/"}}`:                               "without a span",
		`{"all":true,"to_end":true}`:                                          "without a span",
		`{"span":{"start":"log/"}}`:                                           "set to_end",
		`{"span":{"start":"log/","end":""}}`:                                  "set to_end",
		`{"span":{"start":"","end":"log/"}}`:                                  "set from_start",
		`{"span":{"prefix":"log/","start":"log/1234"}}`:                       "set to_end",
		`{"span":{"prefix":"log/"},"from_start":true}`:                        "set to_end",
		`{"span":{"prefix":"log/","end" : ""}}`:                               `"end" is empty`,
		`{"span":{"prefix":"log/","start":""}}`:                               `"start" is empty`,
		`{"span":{"prefix":"log/","end":null}}`:                               `"end" is null`,
		`{"span":{"prefix":"","start":"1234"},"to_end":true}`:                 `"prefix" is empty`,
		`{"span":{"prefix":"log/","start":"1234"},"to_end":true}`:             "outside the prefix",
		`{"span":{"prefix":"log/","end":"zzzz"},"from_start":true}`:           "outside the prefix",
		`{"span":{"start":"log/","end":"log0"},"to_end":true}`:                "both bounded and open",
		`{"span":{"prefix":"log/"},"snapshot":null}`:                          `"snapshot" is null`,
		`{"span":{"start":"log/","end":"log0"},"from_start":true,"all":true}`: "without a span",
	} {
		r := &apipb.DeleteRangeRequest{}
		err := decodeBoth(t, body, r)
		if err == nil {
			err = checkSides(r)
		}
		wantError(t, body, err, want)
	}
	// Clients send a prefix as its bounds, and this one has no end.
	last := &apipb.DeleteRangeRequest{Span: &apipb.Span{Start: []byte{0xff, 0xff}}}
	wantError(t, "the last prefix", checkSides(last), "")
}

func TestAFieldWithoutAValueIsNotTakenAsOmitted(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]string{
		`{"writes":[{"key":"null","put":""}],"retry_token":""}`:        "",
		`{"request_id":"\":null","conditions":[]}`:                     "",
		`{"writes":[{"key":"abcd","put":"","ttl_ms":null}]}`:           `"ttl_ms" is null`,
		`{"writes":[{"key":"abcd","put":"","session"` + "\n:\tnull}]}": `"session" is null`,
		`{"writes":[{"key":"abcd","put":"","expires_ms":"0"}]}`:        "expires_ms is 0",
		`{"conditions":null}`:   `"conditions" is null`,
		`{"readKeys":null}`:     `"readKeys" is null`,
		`{"request_id":""}`:     `"request_id" is empty`,
		`{"request\u0049d":""}`: `"requestId" is empty`,
	} {
		r := &apipb.CommitRequest{}
		err := decodeBoth(t, body, r)
		if err == nil && len(r.Writes) > 0 {
			_, err = opOf(r.Writes[0], 0)
		}
		wantError(t, body, err, want)
	}
	const watch = `{"after":null}`
	wantError(t, watch, decodeBoth(t, watch, &apipb.WatchRequest{}), `"after" is null`)
	wantError(t, "no cluster", (&call{}).noteOrigin([]string{""}), "or omit it")
}

// Generated clients send null for what their caller has not set, as for the first page's cursor.
func TestNullIsAcceptedWhereNothingDependsOnIt(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		request    proto.Message
		body, want string
	}{
		{&apipb.ReadRequest{}, `{"keys":["abcd"],"spans":null,"limit":null,"keysOnly":null,"cursor":null}`, ""},
		{&apipb.ReadRequest{}, `{"keys":null,"spans":[{"prefix":"log/","start":null,"end":null}]}`, ""},
		{&apipb.ReadRequest{}, `{"keys":["abcd"],"cursor":null,"snapshot":null}`, `"snapshot" is null`},
		{&apipb.WatchRequest{}, `{"span":null,"after":"0"}`, ""},
		{&apipb.CommitRequest{}, `{"retry_token":null}`, ""},
		{&apipb.CreateSessionRequest{}, `{"ttl_ms":1000,"name":null}`, ""},
		{&apipb.DeleteRangeRequest{}, `{"span":null,"all":true}`, ""},
		{&apipb.DeleteRangeRequest{}, `{"span":{"prefix":null,"start":"1234"},"to_end":true}`, `"prefix" is null`},
	} {
		wantError(t, c.body, decodeBoth(t, c.body, c.request), c.want)
	}
}
