package bubble

import (
	"context"
	"net"
	"path/filepath"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/certs"
)

// certificateDays is long enough for no node to warn of an expiry.
const certificateDays = 100

// Certs returns the directory with the CA and an administrator's certificate, which all secure
// sites share. The first call creates it.
func (w *World) Certs() string {
	if w.ca == nil {
		var err error
		w.certs = filepath.Join(w.t.TempDir(), "certs")
		w.ca, err = certs.CreateCA(w.certs, certificateDays)
		w.check(err)
		w.check(w.ca.IssueClient(w.certs, "root", certificateDays))
	}
	return w.certs
}

// Credentials returns the options that a Go client needs for the site.
func (s *Site) Credentials() []client.Option {
	if !s.secure {
		return nil
	}
	return []client.Option{client.WithCertificate(s.w.Certs(), "")}
}

// GRPCCredentials returns the option that Host.GRPC, Host.API and Host.Etcd need for the first
// node of a secure site.
func (s *Site) GRPCCredentials() grpc.DialOption {
	identity, err := certs.LoadClient(s.w.Certs(), "")
	s.w.check(err)
	secure := credentials.NewTLS(identity.Client())
	return grpc.WithTransportCredentials(anyAuthority{secure, s.IPs()[0]})
}

// anyAuthority verifies the first node's address, because the authority may name a keyspace.
type anyAuthority struct {
	credentials.TransportCredentials
	host string
}

func (a anyAuthority) ClientHandshake(
	ctx context.Context, _ string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return a.TransportCredentials.ClientHandshake(ctx, a.host, raw)
}
