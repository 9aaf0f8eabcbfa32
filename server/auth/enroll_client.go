package auth

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/readonly"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

const (
	// enrollTimeout is how long a new node tries to obtain its certificate.
	enrollTimeout    = time.Minute
	enrollRetryDelay = 500 * time.Millisecond
	certifyTimeout   = 5 * time.Second
)

// EnrollConfig describes a node that needs a certificate.
type EnrollConfig struct {
	Certs     string            // directory for the certificate
	JoinToken string            // invitation from "flotilla nodes invite"
	Join      []string          // addresses of cluster members
	Hosts     []string          // names and IP addresses to put in the certificate
	Notice    func(line string) // receives progress messages; may be nil

	// Dial replaces the network, unless it is nil.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
}

// Enroll obtains a certificate with the join token, and stores it in cfg.Certs. It does nothing if
// there is no token or the node already has a certificate.
func Enroll(ctx context.Context, cfg EnrollConfig) error {
	if cfg.JoinToken == "" || certs.HasNode(cfg.Certs) {
		return nil
	}
	token, err := certs.ParseToken(cfg.JoinToken)
	if err != nil {
		return fmt.Errorf("--join-token: %w", err)
	}
	if !token.ForJoin() {
		return errors.New("--join-token is a user token, not a join token: create a join token with \"flotilla nodes invite\"")
	}
	request, err := certs.NewRequest(cfg.Hosts)
	if err != nil {
		return fmt.Errorf("--join-token: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, enrollTimeout)
	defer cancel()
	for notified := false; ; {
		var tried []string
		for _, addr := range cfg.Join {
			reply, err := cfg.certifyAt(ctx, addr, token, request)
			if err == nil {
				err = request.Store(cfg.Certs, reply.GetCertificate(), reply.GetAuthority())
				return readonly.Explain(err)
			}
			why := noderpc.ErrorText(err)
			if c := status.Code(err); c == codes.PermissionDenied || c == codes.InvalidArgument ||
				refusal.Of(err) == refusal.UnknownToken {
				return fmt.Errorf("%s refused to issue a certificate: %s", addr, why)
			}
			tried = append(tried, addr+" ("+why+")")
		}
		text := "could not obtain a certificate from any --join address: tried " + strings.Join(tried, ", ")
		if !notified && cfg.Notice != nil {
			notified = true
			cfg.Notice("waiting: " + text)
		}
		ctxtime.Sleep(ctx, enrollRetryDelay)
		if ctx.Err() != nil {
			return errors.New(text)
		}
	}
}

func (cfg EnrollConfig) certifyAt(
	ctx context.Context, addr string, token *certs.Token, request *certs.Request,
) (*adminpb.CertifyReply, error) {
	opts := []grpc.DialOption{
		grpc.WithTransportCredentials(token.Credentials()),
		grpc.WithPerRPCCredentials(token.Caller()),
	}
	if cfg.Dial != nil {
		opts = append(opts, grpc.WithContextDialer(cfg.Dial))
	}
	conn, err := rpc.Dial(addr, opts...)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, certifyTimeout)
	defer cancel()
	return adminpb.NewEntranceClient(conn).Certify(ctx, &adminpb.CertifyRequest{Csr: request.Data})
}
