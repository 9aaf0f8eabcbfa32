package client

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The kinds of errors that calls return, for errors.Is.
var (
	// ErrNotFound: the key does not exist.
	ErrNotFound = errors.New("not found")
	// ErrConflict: a comparison failed, and nothing was written. errors.As with *ConflictError
	// returns the current value and version.
	ErrConflict = errors.New("conflict")
	// ErrUnavailable: the cluster did not serve the call by the deadline. A write that fails with
	// this error was not applied and never will be.
	ErrUnavailable = errors.New("unavailable")
	// ErrUnknownOutcome: the write may have been applied, may still be applied, or may never be.
	ErrUnknownOutcome = errors.New("outcome unknown")
	// ErrCrossRange: the keys of an atomic batch are in more than one range.
	ErrCrossRange = errors.New("keys lie in more than one range")
	// ErrInvalid: the request is wrong, for example an empty key.
	ErrInvalid = errors.New("invalid")
	// ErrTooLarge: a key, value or batch exceeds its limit.
	ErrTooLarge = errors.New("too large")
	// ErrTooOld: the requested version has been garbage collected, or is from before the cluster
	// was created. A scan ends with this error if it runs for longer than the nodes keep the data
	// of its instant: for a day, or until a disk is nearly full.
	ErrTooOld = errors.New("version too old")
	// ErrSessionEnded: the session has ended, or may have, since no node has answered in time.
	ErrSessionEnded = errors.New("the session has ended")
	// ErrDenied: the user has no right to do that with the key. An administrator gives rights with
	// "flotilla access".
	ErrDenied = errors.New("permission denied")
	// ErrReadOnly: the disk of the range's leader is nearly full. errors.Is also matches such an
	// error with ErrUnavailable.
	ErrReadOnly = errors.New("read-only")
	// ErrInternal: a defect of Flotilla. The outcome of a write is unknown: errors.Is also matches
	// such an error with ErrUnknownOutcome, unless the call only reads.
	ErrInternal = errors.New("internal error")
	// ErrClusterReplaced: another cluster answers at the client's addresses, and no node of the one
	// that Open reached does. It is the cause of an ErrUnavailable or an ErrUnknownOutcome, and
	// ends watches and sessions. Open a new client, and discard the versions of this one.
	ErrClusterReplaced = errors.New("the cluster was replaced")
	// ErrClosed: the client was closed.
	ErrClosed = errors.New("client closed")
)

// Error is the error of most methods. It has the verb, the key, the kind of failure and the
// details that are known. A failed comparison is a *ConflictError instead.
type Error struct {
	Verb   string // put, get, ...
	Key    []byte // nil if the error is not about a single key
	Kind   error  // one of the errors of this package, such as ErrNotFound
	Detail string // for people; may be empty
	Cause  error  // what ended the call: the context's error, ErrClosed or ErrClusterReplaced
}

// Error returns, for example, `put "user/7": outcome unknown: node n2: the
// connection broke`.
func (e *Error) Error() string {
	var b strings.Builder
	b.WriteString(e.Verb)
	if e.Key != nil {
		b.WriteByte(' ')
		b.WriteString(quoteKey(e.Key))
	}
	b.WriteString(": ")
	b.WriteString(e.Kind.Error())
	if e.Detail != "" {
		b.WriteString(": ")
		b.WriteString(e.Detail)
	}
	return b.String()
}

// Unwrap lets errors.Is match the kind and the cause.
func (e *Error) Unwrap() []error {
	errs := []error{e.Kind}
	if e.Kind == ErrReadOnly {
		errs = append(errs, ErrUnavailable)
	}
	if e.Kind == ErrInternal && !onlyReads(e.Verb) {
		errs = append(errs, ErrUnknownOutcome)
	}
	if e.Cause != nil {
		errs = append(errs, e.Cause)
	}
	return errs
}

// onlyReads reports whether the calls with this Error.Verb never write.
func onlyReads(verb string) bool {
	return verb == "get" || verb == "scan" || verb == "watch" || verb == "list sessions"
}

// ConflictError is the error of a compare-and-swap or an atomic batch whose comparison failed,
// with the current value of the key. errors.Is matches it with ErrConflict.
type ConflictError struct {
	Verb string
	// Key is the key whose comparison failed; the other fields are about it. Key is nil, and the
	// other fields are unknown, if an atomic batch with several comparisons failed at a node of the
	// first release, which does not report the key.
	Key     []byte
	Found   bool    // the key exists
	Value   []byte  // its value
	Version Version // its version
	Detail  string
}

// Error returns, for example, `cas "user/7": conflict: the key is at version 17`.
func (e *ConflictError) Error() string {
	what := e.Detail
	switch {
	case what != "":
	case e.Found:
		what = fmt.Sprintf("the key is at version %d", e.Version)
	default:
		what = "the key does not exist"
	}
	if e.Key == nil {
		return fmt.Sprintf("%s: conflict: %s", e.Verb, what)
	}
	return fmt.Sprintf("%s %s: conflict: %s", e.Verb, quoteKey(e.Key), what)
}

// Unwrap returns ErrConflict.
func (e *ConflictError) Unwrap() error { return ErrConflict }

// shownKeyBytes is the length to which an error truncates a key.
const shownKeyBytes = 80

func quoteKey(key []byte) string {
	if len(key) > shownKeyBytes {
		return strconv.Quote(string(key[:shownKeyBytes])) + "…"
	}
	return strconv.Quote(string(key))
}

// kindOf maps the code of a response to a kind of error; unknown codes are ErrInternal.
func kindOf(code kv.Code) error {
	switch code {
	case kv.CodeNotFound:
		return ErrNotFound
	case kv.CodeConflict:
		return ErrConflict
	case kv.CodeUnavailable, kv.CodeOverloaded, kv.CodeNotLeader, kv.CodeWrongRange:
		return ErrUnavailable
	case kv.CodeUnknownOutcome:
		return ErrUnknownOutcome
	case kv.CodeCrossRange:
		return ErrCrossRange
	case kv.CodeInvalid, kv.CodeUnknownVerb:
		return ErrInvalid
	case kv.CodeTooLarge:
		return ErrTooLarge
	case kv.CodeReadOnly:
		return ErrReadOnly
	case kv.CodeDenied:
		return ErrDenied
	case kv.CodeBelowThreshold:
		return ErrTooOld
	default:
		return ErrInternal
	}
}

// failure converts a response to an error; nil for CodeOK. cause is the error of the context, if
// it ended the call.
func failure(verb string, key []byte, r *kv.Response, cause error) error {
	switch r.Code {
	case kv.CodeOK:
		return nil
	case kv.CodeConflict:
		e := &ConflictError{
			Verb: verb, Key: key, Found: r.Found, Version: Version(r.Timestamp), Detail: r.Message,
		}
		if r.Found {
			e.Value = resultOf(r).Value
		}
		return e
	case kv.CodeNotFound:
		return &Error{Verb: verb, Key: key, Kind: ErrNotFound}
	}
	detail := r.Message
	if r.Code == kv.CodeUnknownVerb {
		detail = "a node has a release that does not know this operation: upgrade it"
	}
	if cause != nil {
		detail = strings.TrimSuffix(causeText(cause)+"; last heard: "+detail, "; last heard: ")
	}
	return &Error{Verb: verb, Key: key, Kind: kindOf(r.Code), Detail: detail, Cause: cause}
}

// reason returns a short text on why a call to an endpoint failed.
func reason(err error) string {
	text := err.Error()
	if s, ok := status.FromError(err); ok {
		text = s.Message()
	}
	text = unquoted(text)
	if strings.Contains(text, "looked like an HTTP/1.1 header") {
		return "it speaks HTTP, not gRPC: is this the node's --http address?"
	}
	// grpc wraps the error several times: the last part says what happened.
	for _, mark := range []string{"connect: ", "dial tcp: ", "handshake failed: ", "server preface: "} {
		if i := strings.LastIndex(text, mark); i >= 0 {
			text = text[i+len(mark):]
		}
	}
	return text
}

// unquoted returns the text that grpc has put into another one, as often as it did.
func unquoted(text string) string {
	if _, inner, ok := strings.Cut(text, "desc = "); ok {
		if s, err := strconv.Unquote(inner); err == nil {
			return unquoted(s)
		}
	}
	return text
}
