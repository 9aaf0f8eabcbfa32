package server

import (
	"crypto/tls"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/etcd"
	"github.com/flotilla-kv/flotilla/internal/certs"
)

// EtcdTLS configures TLS for the etcd ports. The fields mean what etcd's flags of the same names
// mean.
type EtcdTLS struct {
	// External is the ports' own certificate. If its CertFile is empty, they use Config.Certs.
	certs.External
	// MinVersion is "TLS1.2" or "TLS1.3". The default is the former with a CertFile, as in etcd,
	// and the latter with the cluster's certificates.
	MinVersion string
	// CipherSuites lists the IANA names of the allowed TLS 1.2 cipher suites.
	CipherSuites []string
}

// protocol parses the version and the cipher suites.
func (t EtcdTLS) protocol() (p certs.Protocol, err error) {
	switch {
	case t.MinVersion == "TLS1.2" || t.MinVersion == "" && t.CertFile != "":
		p.MinVersion = tls.VersionTLS12
	case t.MinVersion != "TLS1.3" && t.MinVersion != "":
		return p, fmt.Errorf("--etcd-tls-min-version is %q; it must be TLS1.2 or TLS1.3", t.MinVersion)
	case len(t.CipherSuites) > 0:
		return p, errors.New("--etcd-cipher-suites applies only to TLS 1.2: omit it, or add --etcd-tls-min-version TLS1.2")
	}
	known := slices.Concat(tls.CipherSuites(), tls.InsecureCipherSuites())
	for _, name := range t.CipherSuites {
		i := slices.IndexFunc(known, func(s *tls.CipherSuite) bool {
			// etcd also accepts the ChaCha20 suites without the name of their hash
			return s.Name == name || s.Name == name+"_SHA256"
		})
		if i < 0 {
			return p, fmt.Errorf("--etcd-cipher-suites lists the unknown suite %q: use IANA names, such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", name)
		}
		p.CipherSuites = append(p.CipherSuites, known[i].ID)
	}
	return p, nil
}

// validateEtcdTLS checks the flags for TLS on the etcd ports.
func (c Config) validateEtcdTLS() error {
	t := c.EtcdTLS
	own := t.CertFile != ""
	switch {
	case own != (t.KeyFile != ""):
		return errors.New("--etcd-cert-file and --etcd-key-file must be set together")
	case !own && t.External != certs.External{}:
		return errors.New("--etcd-trusted-ca-file, --etcd-client-cert-auth and --etcd-client-crl-file require --etcd-cert-file and --etcd-key-file")
	case t.TrustedCAFile == "" && (t.ClientCertAuth || t.CRLFile != ""):
		return errors.New("--etcd-client-cert-auth and --etcd-client-crl-file require --etcd-trusted-ca-file, the CAs that sign the client certificates")
	case !own && c.Certs == "" && (t.MinVersion != "" || len(t.CipherSuites) > 0):
		return errors.New("--etcd-tls-min-version and --etcd-cipher-suites require --etcd-cert-file or --certs: without certificates, no connection uses TLS")
	case own && c.Etcd == "" && len(c.EtcdKeyspaces) == 0:
		return errors.New("--etcd-cert-file requires an etcd port: add --etcd or --etcd-keyspace")
	case own && c.Certs != "" && len(c.EtcdKeyspaces) == 0:
		return fmt.Errorf("with --certs, --etcd-cert-file applies only to the ports of --etcd-keyspace, because its clients bypass the cluster's permissions and --etcd serves every keyspace: replace --etcd with --etcd-keyspace default=%s", c.Etcd)
	}
	_, err := t.protocol()
	return err
}

// hasOwnTLS reports whether a port uses the certificate of --etcd-cert-file.
//
// The callers of such a port are not users of the cluster, so only a keyspace's own users and roles
// restrict them. In a cluster with certificates, the port that serves every keyspace must therefore
// keep using those: otherwise any client could select a keyspace that relies on the cluster's
// permissions. A dedicated port exposes only the keyspace that the administrator has named.
func (s *Server) hasOwnTLS(p etcdPort) bool {
	return s.auth.Etcd != nil && (s.auth.Identity == nil || p.keyspace != "")
}

// secureEtcdPort sets up TLS and authentication for a port, and returns the options for its gRPC
// server.
func (s *Server) secureEtcdPort(p etcdPort, cfg *etcd.Config) []grpc.ServerOption {
	protocol, _ := s.cfg.EtcdTLS.protocol() // checked by Validate
	id, creds := s.auth.Identity, s.auth.Creds
	cfg.PeerTLS = id != nil
	switch {
	case s.hasOwnTLS(p):
		id, creds = s.auth.Etcd, s.auth.EtcdCreds
		if s.cfg.EtcdTLS.TrustedCAFile == "" && !isLoopback(p.ln.Addr()) {
			s.cfg.Logger.Warn("this etcd port requires no client certificate, so anyone who reaches it can use a keyspace that has not enabled authentication: set --etcd-trusted-ca-file, or run \"etcdctl auth enable\"",
				"address", p.address())
		}
	case id == nil:
		return nil
	default:
		cfg.Auth = s.auth.EtcdCallers()
		if s.cfg.EtcdTLS.MinVersion == "" {
			protocol = certs.Protocol{}
		}
	}
	cfg.TLS = id.Callers(protocol)
	return []grpc.ServerOption{grpc.Creds(creds.WithProtocol(protocol))}
}
