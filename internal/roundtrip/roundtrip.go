// Package roundtrip adapts timeouts and windows to the distance between nodes and tools.
//
// A timeout that must notice a failure quickly is chosen for a short link, and extended by the
// round trips that the call needs. Short links then lose nothing. A node or a tool that has not
// measured a link yet limits each step of a handshake instead (rpc.Connect).
package roundtrip

import "time"

const (
	// Supported is the longest round trip with which everything must work.
	Supported = 300 * time.Millisecond
	// TooLong is the round trip that is reported as beyond Supported. It allows for jitter.
	TooLong = Supported + Supported/10

	// FirstCall is the most round trips that a call on a new connection takes: one each for TCP,
	// TLS, a token's proof, the HTTP/2 preface and the call itself.
	FirstCall = 5

	// Header is the gRPC metadata key under which a node sends its longest round trip to another
	// node, as time.Duration prints it.
	Header = "flotilla-round-trip"

	// localStep is roughly how long a step of an operation takes without any distance.
	localStep = 10 * time.Millisecond
	// maxWindow stays below the streams that one connection allows.
	maxWindow = 512
)

// Widen returns how many operations may run at once, so that they finish about as fast as window of
// them do on a short link. The result is at most 512, unless window is larger.
func Widen(window int, roundTrip time.Duration) int {
	return max(window, min(window*int(1+roundTrip/localStep), maxWindow))
}
