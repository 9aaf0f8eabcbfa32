package cli

import (
	"context"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// lastErrors keeps the result of the last call to each endpoint. The error of client.Open has only
// their texts.
type lastErrors struct {
	mu         sync.Mutex
	byEndpoint map[string]error
}

// record is a grpc.UnaryClientInterceptor.
func (l *lastErrors) record(
	ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	err := invoke(ctx, method, request, reply, conn, opts...)
	if code := status.Code(err); code != codes.DeadlineExceeded && code != codes.Canceled {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.byEndpoint[conn.Target()] = err
	}
	return err
}

func (l *lastErrors) contain(match func(error) bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, err := range l.byEndpoint {
		if match(err) {
			return true
		}
	}
	return false
}

func mayLackTLS(err error) bool {
	reason := refusal.Of(err)
	return reason == refusal.NoTLS || reason == refusal.Closed
}

func isAboutCredentials(err error) bool {
	return refusal.Of(err).IsTLS() || status.Code(err) == codes.Unauthenticated
}
