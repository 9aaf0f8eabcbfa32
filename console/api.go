package console

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
)

const (
	apiPrefix = "/api/"

	// Further requests and streams fail with status 429.
	maxRequests = 32
	maxStreams  = 16
	// maxBodyBytes leaves room for a value of the maximum size, in hex.
	maxBodyBytes = 48 << 20
	// ioTimeout limits the time to receive a body, and to send a response or one line of a stream.
	ioTimeout = 30 * time.Second
)

// Handle adds a JSON route. pattern is an http.ServeMux pattern with a method and a path below
// /api/, which only a signed-in page can reach. The request's context ends after Config.Timeout.
func (s *Server) Handle(pattern string, h func(r *http.Request) (any, error)) {
	s.route(pattern, s.requests, func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), s.cfg.Timeout)
		defer cancel()
		reply, err := h(r.WithContext(ctx))
		if err != nil {
			writeError(w, err)
			return
		}
		writeJSON(w, http.StatusOK, reply)
	})
}

// HandleStream is like Handle for a route without a time limit, which sends one JSON value per line
// until h returns or the page leaves. An error is sent as the last line. send is not thread-safe.
func (s *Server) HandleStream(pattern string, h func(r *http.Request, send func(any) error) error) {
	s.route(pattern, s.streams, func(w http.ResponseWriter, r *http.Request) {
		control, started := http.NewResponseController(w), false
		send := func(v any) error {
			started = true
			w.Header().Set("Content-Type", "application/x-ndjson")
			_ = control.SetWriteDeadline(time.Now().Add(ioTimeout)) // TCP supports deadlines
			if err := json.NewEncoder(w).Encode(v); err != nil {
				return err
			}
			return control.Flush()
		}
		switch err := h(r, send); {
		case err == nil:
		case started:
			_ = send(map[string]any{"stream_error": describe(err)}) // the page may have left
		default:
			writeError(w, err)
		}
	})
}

// route registers a handler that holds a slot of the semaphore while it runs.
func (s *Server) route(pattern string, semaphore chan struct{}, h http.HandlerFunc) {
	s.mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
		// ServeHTTP has checked the session only if the path is below apiPrefix. Checking again
		// protects a route that was registered elsewhere by mistake.
		if err := s.auth.checkSession(r); err != nil {
			writeError(w, err)
			return
		}
		select {
		case semaphore <- struct{}{}:
			defer func() { <-semaphore }()
		default:
			writeError(w, Errorf(http.StatusTooManyRequests, "the console is already handling %d requests: close some of its tabs", cap(semaphore)))
			return
		}
		if r.ContentLength != 0 { // net/http clears the deadline at the end of the body
			_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(ioTimeout))
		}
		r.Body = http.MaxBytesReader(w, r.Body, maxBodyBytes)
		h(w, r)
	})
}

// ReadJSON decodes a request's body into v, and rejects unknown fields.
func ReadJSON(r *http.Request, v any) error {
	d := json.NewDecoder(r.Body)
	d.DisallowUnknownFields()
	err := d.Decode(v)
	if tooLarge, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return Errorf(http.StatusRequestEntityTooLarge, "the request exceeds %d bytes", tooLarge.Limit)
	}
	if err != nil {
		return Errorf(http.StatusBadRequest, "invalid JSON in the request: %v", err)
	}
	return nil
}

// HexParam decodes a query parameter that holds a key. An absent parameter is the empty key.
func HexParam(r *http.Request, name string) ([]byte, error) {
	key, err := hex.DecodeString(r.URL.Query().Get(name))
	if err != nil {
		return nil, Errorf(http.StatusBadRequest, "the parameter %s is not valid hex: use two digits per byte", name)
	}
	return key, nil
}

// apiError is the JSON form of an error. Pages branch on Kind, and show Message.
type apiError struct {
	Message string `json:"error"`
	Kind    string `json:"kind"`

	status int
}

// Error implements error.
func (e *apiError) Error() string { return e.Message }

// Errorf returns an error that a route reports with the given HTTP status. Routes can return errors
// of the client and of gRPC calls unchanged.
func Errorf(status int, format string, args ...any) error {
	return newError(status, fmt.Sprintf(format, args...))
}

func newError(status int, message string) *apiError {
	e := &apiError{Message: message, Kind: "error", status: status}
	switch status {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge:
		e.Kind = "invalid"
	case http.StatusUnauthorized:
		e.Kind = "signed-out"
	case http.StatusForbidden:
		e.Kind = "denied"
	case http.StatusNotFound:
		e.Kind = "not-found"
	case http.StatusConflict:
		e.Kind = "conflict"
	case http.StatusGone:
		e.Kind = "too-old"
	case http.StatusNotImplemented:
		e.Kind = "unsupported"
	case http.StatusServiceUnavailable, http.StatusTooManyRequests:
		e.Kind = "unavailable"
	case http.StatusGatewayTimeout:
		e.Kind = "unknown-outcome"
	}
	return e
}

// rpcError is the error of a gRPC call.
type rpcError interface {
	error
	GRPCStatus() *status.Status
}

// describe classifies an error.
func describe(err error) *apiError {
	if e, ok := errors.AsType[*apiError](err); ok {
		return newError(e.status, err.Error())
	}
	message := err.Error()
	if rpc, ok := errors.AsType[rpcError](err); ok {
		message = rpc.GRPCStatus().Message()
	}
	switch err := ops.StatusError(err); {
	case errors.Is(err, client.ErrUnknownOutcome):
		return newError(http.StatusGatewayTimeout, message)
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrTooLarge):
		return newError(http.StatusBadRequest, message)
	case errors.Is(err, client.ErrDenied):
		// The detail says who lacks what. The rest names a request that the user did not choose.
		if e, ok := errors.AsType[*client.Error](err); ok {
			message = cmp.Or(e.Detail, message)
		}
		return newError(http.StatusForbidden, message)
	case errors.Is(err, client.ErrNotFound):
		return newError(http.StatusNotFound, message)
	case errors.Is(err, client.ErrConflict):
		return newError(http.StatusConflict, message)
	case errors.Is(err, client.ErrTooOld):
		return newError(http.StatusGone, message)
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		return newError(http.StatusServiceUnavailable, message)
	case errors.Is(err, ops.ErrUnsupported):
		return newError(http.StatusNotImplemented, "the responding node runs an older release that does not support this view")
	}
	return newError(http.StatusInternalServerError, message)
}

func writeError(w http.ResponseWriter, err error) {
	e := describe(err)
	writeJSON(w, e.status, e)
}

func writeJSON(w http.ResponseWriter, status int, v any) {
	body, err := json.Marshal(v)
	if err != nil {
		writeError(w, fmt.Errorf("encode the response: %w", err))
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(ioTimeout))
	w.WriteHeader(status)
	_, _ = w.Write(body) // the page may have left
}
