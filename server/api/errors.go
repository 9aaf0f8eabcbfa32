package api

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// callError is an error in the form that callers get.
type callError struct{ pb *apipb.Error }

func (e callError) Error() string { return e.pb.GetMessage() }

// maxMessageBytes keeps a message that quotes a request within the size limits of headers.
const maxMessageBytes = 1 << 10

func errorf(code apipb.Code, format string, args ...any) callError {
	text := fmt.Sprintf(format, args...)
	if len(text) > maxMessageBytes {
		text = text[:maxMessageBytes] + "…"
	}
	return callError{&apipb.Error{
		Code: code, Message: strings.ToValidUTF8(text, "?"),
		MaybeApplied: code == apipb.Code_OUTCOME_UNKNOWN || code == apipb.Code_REQUEST_TOO_OLD,
	}}
}

func invalidf(format string, args ...any) error {
	return errorf(apipb.Code_INVALID_ARGUMENT, format, args...)
}

func tooLargef(format string, args ...any) error {
	return errorf(apipb.Code_TOO_LARGE, format, args...)
}

// errorOf converts any error of a call, including those of the embedded client.
func errorOf(err error) *apipb.Error {
	if e, ok := errors.AsType[callError](err); ok {
		return e.pb
	}
	code := apipb.Code_INTERNAL
	switch {
	case errors.Is(err, client.ErrInternal):
	case errors.Is(err, client.ErrUnknownOutcome):
		code = apipb.Code_OUTCOME_UNKNOWN
	case errors.Is(err, membudget.ErrOverloaded):
		code = apipb.Code_OVERLOADED
	case errors.Is(err, client.ErrReadOnly):
		code = apipb.Code_READ_ONLY
	case errors.Is(err, client.ErrUnavailable):
		code = apipb.Code_UNAVAILABLE
	case errors.Is(err, client.ErrConflict):
		code = apipb.Code_CONFLICT
	case errors.Is(err, client.ErrInvalid):
		code = apipb.Code_INVALID_ARGUMENT
	case errors.Is(err, client.ErrTooLarge), errors.Is(err, membudget.ErrTooLarge):
		code = apipb.Code_TOO_LARGE
	case errors.Is(err, client.ErrTooOld):
		code = apipb.Code_VERSION_TOO_OLD
	case errors.Is(err, client.ErrSessionEnded):
		code = apipb.Code_SESSION_ENDED
	case errors.Is(err, client.ErrDenied):
		code = apipb.Code_PERMISSION_DENIED
	}
	e := errorf(code, "%v", err).pb
	e.MaybeApplied = errors.Is(err, client.ErrUnknownOutcome)
	return e
}

// refusalError converts a response from package kvservice, which is nil if there is no refusal.
func refusalError(r *kv.Response) error {
	if r == nil {
		return nil
	}
	code := apipb.Code_UNAVAILABLE
	switch r.Code {
	case kv.CodeDenied:
		code = apipb.Code_PERMISSION_DENIED
	case kv.CodeInvalid:
		code = apipb.Code_INVALID_ARGUMENT
	case kv.CodeOverloaded:
		code = apipb.Code_OVERLOADED
	}
	return errorf(code, "%s", r.Message)
}

// codeName returns the name of an error code, or "" for none.
func codeName(code apipb.Code) string {
	if code == 0 {
		return ""
	}
	return code.String()
}

// isFailure reports whether a code is an error, as opposed to an answer such as a conflict.
func isFailure(code apipb.Code) bool {
	return code != 0 && code != apipb.Code_NOT_FOUND && code != apipb.Code_CONFLICT &&
		code != apipb.Code_CONDITION_FAILED && code != apipb.Code_REQUEST_ABORTED
}

// statusOf returns the statuses that flotilla.proto lists for a code.
func statusOf(code apipb.Code) (int, codes.Code) {
	switch code {
	case apipb.Code_INVALID_ARGUMENT:
		return http.StatusBadRequest, codes.InvalidArgument
	case apipb.Code_TOO_LARGE:
		return http.StatusRequestEntityTooLarge, codes.InvalidArgument
	case apipb.Code_UNAUTHENTICATED:
		return http.StatusUnauthorized, codes.Unauthenticated
	case apipb.Code_PERMISSION_DENIED:
		return http.StatusForbidden, codes.PermissionDenied
	case apipb.Code_NOT_FOUND:
		return http.StatusNotFound, codes.NotFound
	case apipb.Code_CONDITION_FAILED:
		return http.StatusPreconditionFailed, codes.FailedPrecondition
	case apipb.Code_CONFLICT, apipb.Code_REQUEST_ABORTED:
		return http.StatusConflict, codes.Aborted
	case apipb.Code_REQUEST_ID_REUSED:
		return http.StatusUnprocessableEntity, codes.InvalidArgument
	case apipb.Code_REQUEST_TOO_OLD:
		return http.StatusGone, codes.FailedPrecondition
	case apipb.Code_VERSION_TOO_OLD:
		return http.StatusGone, codes.OutOfRange
	case apipb.Code_SESSION_ENDED:
		return http.StatusGone, codes.NotFound
	case apipb.Code_OVERLOADED:
		return http.StatusTooManyRequests, codes.ResourceExhausted
	case apipb.Code_UNAVAILABLE:
		return http.StatusServiceUnavailable, codes.Unavailable
	case apipb.Code_OUTCOME_UNKNOWN:
		return http.StatusGatewayTimeout, codes.Unknown
	case apipb.Code_READ_ONLY:
		return http.StatusInsufficientStorage, codes.ResourceExhausted
	}
	return http.StatusInternalServerError, codes.Internal
}
