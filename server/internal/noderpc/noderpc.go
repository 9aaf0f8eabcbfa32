// Package noderpc holds the conventions for unary calls between nodes: how a forwarded call is
// marked, how long it may take, and how its errors are shown to users.
package noderpc

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// forwardedKey is the metadata key that marks a forwarded call. Such a call is never forwarded
// again, so two nodes with stale routing information cannot send it back and forth.
const forwardedKey = "flotilla-hop"

// Timeout is how long a node waits for another node on behalf of a caller.
const Timeout = 3 * time.Second

// WaitingToJoin is the message of the NotFound error with which a node that has no identity answers
// every call.
const WaitingToJoin = "waits to join a cluster itself"

// IsForwarded reports whether another node forwarded the incoming call.
func IsForwarded(ctx context.Context) bool {
	md, _ := metadata.FromIncomingContext(ctx)
	return len(md.Get(forwardedKey)) > 0
}

// Forward marks an outgoing call as forwarded.
func Forward(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, forwardedKey, "1")
}

// ErrorText returns a short description of a failed call. gRPC nests its error messages, and the
// innermost one has the cause.
func ErrorText(err error) string {
	switch {
	case err == nil:
		return "no answer"
	case status.Code(err) == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded):
		return "no answer in time"
	}
	whole := status.Convert(err).Message()
	text := unquoted(whole)
	if strings.Contains(text, "looked like an HTTP/1.1 header") {
		return "it speaks HTTP, not gRPC: is this the node's --http address?"
	}
	for _, refused := range []string{"handshake failed: ", "server preface: "} {
		if _, why, ok := strings.Cut(text, refused); ok && refusal.Of(err).IsTLS() {
			return why
		}
	}
	for _, broke := range []string{
		"closed network connection", "connection is closing", "reset by peer", "broken pipe", "EOF",
	} {
		if strings.Contains(text, broke) {
			return "no answer"
		}
	}
	if strings.Contains(whole, "connection error") {
		text = strings.TrimRight(text[strings.LastIndex(text, ": ")+1:], `" `)
	}
	return strings.TrimSpace(text)
}

// unquoted returns the innermost of gRPC's nested, quoted error descriptions.
func unquoted(text string) string {
	if _, inner, ok := strings.Cut(text, "desc = "); ok {
		if s, err := strconv.Unquote(inner); err == nil {
			return unquoted(s)
		}
	}
	return text
}
