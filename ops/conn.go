package ops

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Conn is a tool's connection to a cluster.
type Conn struct {
	Client *client.Client
	// Timeout limits each call, unless it is 0.
	Timeout time.Duration
}

// Limit returns a context that ends after the timeout.
func (c Conn) Limit(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.Timeout == 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.Timeout)
}

// Admin calls f with one node after another, until one responds.
func (c Conn) Admin(ctx context.Context, f func(context.Context, adminpb.AdminClient) error) error {
	ctx, cancel := c.Limit(ctx)
	defer cancel()
	return StatusError(c.Client.Admin(ctx, f))
}

// Do sends a request with internal keys. It always returns a response, and an error unless the
// response's code is CodeOK. verb names the operation in that error.
func (c Conn) Do(ctx context.Context, verb string, request *kv.Request) (*kv.Response, error) {
	ctx, cancel := c.Limit(ctx)
	defer cancel()
	response, cause := c.Raw().Do(ctx, request)
	return response, ResponseError(verb, response, cause)
}

// DoAll sends requests concurrently, and returns the first failure other than CodeNotFound.
func (c Conn) DoAll(ctx context.Context, verb string, requests []kv.Request) error {
	ctx, cancel := c.Limit(ctx)
	defer cancel()
	responses, cause := friend.Of(c.Client).Env().DoAll(ctx, requests)
	for i := range responses {
		if r := &responses[i]; r.Code != kv.CodeOK && r.Code != kv.CodeNotFound {
			return ResponseError(verb, r, cause)
		}
	}
	return cause
}

// Raw returns the protocol-level interface, which applies no timeout and converts no errors.
func (c Conn) Raw() plumbing.RawClient { return friend.Of(c.Client) }

// Caller is a Conn or a *client.Client.
type Caller interface {
	Admin(context.Context, func(context.Context, adminpb.AdminClient) error) error
}

// Method is a method expression of an administrative service, such as adminpb.AdminClient.Status.
type Method[Service, Request, Reply any] = func(
	Service, context.Context, Request, ...grpc.CallOption,
) (Reply, error)

// Call calls an RPC on the first node that responds.
func Call[Service, Request, Reply any](
	ctx context.Context, c Caller, method Method[Service, Request, Reply], r Request,
) (reply Reply, err error) {
	err = c.Admin(ctx, func(ctx context.Context, admin adminpb.AdminClient) (err error) {
		reply, err = method(admin.(Service), ctx, r) // admin implements every service
		return err
	})
	return reply, StatusError(err)
}
