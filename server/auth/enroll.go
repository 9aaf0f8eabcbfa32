package auth

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// enrollment implements the Entrance service, which issues certificates to new nodes.
type enrollment struct {
	adminpb.UnimplementedEntranceServer
	m *Manager
}

// Certify signs a certificate request that comes with a valid join token.
func (e *enrollment) Certify(
	ctx context.Context, r *adminpb.CertifyRequest,
) (*adminpb.CertifyReply, error) {
	token := joinTokenOf(ctx)
	ca, err := e.m.CA()
	switch {
	case err != nil:
	case token == nil:
		err = errors.New("a new node needs a token from \"flotilla nodes invite\": pass --join-token")
	default:
		err = ca.Check(token)
	}
	c, _ := e.m.Authenticate(ctx)
	c.Name = "a new node"
	if err != nil {
		e.m.audit.refused(&c, adminpb.Entrance_Certify_FullMethodName, err.Error())
		return nil, status.Error(codes.PermissionDenied, err.Error())
	}
	certificate, authority, err := ca.Certify(r.GetCsr())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	e.m.audit.command(&c, r, nil)
	return &adminpb.CertifyReply{Certificate: certificate, Authority: authority}, nil
}

// joinTokenOf returns the token of the incoming call, or nil.
func joinTokenOf(ctx context.Context) *certs.Token {
	md, _ := metadata.FromIncomingContext(ctx)
	return certs.TokenFromMetadata(md.Get(certs.AuthorizationKey))
}

// CA opens the certificate authority whose key is in the node's certificate directory.
func (m *Manager) CA() (*certs.CA, error) {
	if m.Identity == nil {
		return nil, errors.New("the node has no certificates: start it with --certs")
	}
	ca, err := certs.OpenCA(m.dir)
	if errors.Is(err, certs.ErrNoCAKey) {
		return nil, fmt.Errorf("this node cannot issue certificates, because the CA key is not in its --certs directory: copy this cluster's ca.key to %s and retry, use a node that has the key, or run \"flotilla cert node\" where the key is", m.dir)
	} else if err != nil {
		return nil, fmt.Errorf("this node cannot issue certificates: %w", err)
	}
	return ca, nil
}

// RegisterEnrollment adds the service that issues certificates to new nodes.
func (m *Manager) RegisterEnrollment(g grpc.ServiceRegistrar) {
	adminpb.RegisterEntranceServer(g, &enrollment{m: m})
}
