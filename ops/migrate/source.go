package migrate

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	// probeTimeout bounds the cheap read by which a session notices that its member has failed.
	probeTimeout = 3 * time.Second
	// callTimeout bounds any other call to the source, and the wait for a part of a snapshot.
	callTimeout = 30 * time.Second
)

// Endpoint is the client address of a member of the source.
type Endpoint struct {
	Address string      // host:port
	TLS     *tls.Config // nil for plaintext

	// Dial replaces the network, unless it is nil. Only tests set it.
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// ParseEndpoint parses host:port, with an optional scheme. Without one, TLS is used if config is
// not nil.
func ParseEndpoint(text string, config *tls.Config) (Endpoint, error) {
	scheme, address, found := strings.Cut(strings.TrimSuffix(text, "/"), "://")
	if !found {
		scheme, address = "", scheme
	}
	host, port, err := net.SplitHostPort(address)
	switch {
	case err != nil || host == "" || port == "" || strings.ContainsAny(address, "/@") ||
		found && scheme != "http" && scheme != "https":
		return Endpoint{}, errors.New("give each endpoint as host:port, http://host:port or https://host:port")
	case scheme == "http" && config != nil:
		return Endpoint{}, errors.New("certificates are given, but an endpoint begins with http://: use https://")
	case scheme == "https" && config == nil:
		config = &tls.Config{MinVersion: tls.VersionTLS12}
	}
	return Endpoint{Address: address, TLS: config}, nil
}

// member is a connection to one member of the source. Only its method alarm changes the source.
type member struct {
	address string
	conn    *grpc.ClientConn
	token   string
	cluster uint64
}

// sourceError is a failed call to the source.
type sourceError struct {
	address, call string
	err           error
}

func (e sourceError) Error() string {
	text := fmt.Sprintf("%s at %s: %s", e.call, e.address, status.Convert(e.err).Message())
	switch {
	case e.denied() || errors.Is(e.err, rpctypes.ErrGRPCUserEmpty):
		text += ": the source requires a user with the root role; give --from-user and its password, or that user's certificate"
	case status.Code(e.err) == codes.Unimplemented:
		text += ": the source must be etcd 3.5 or later"
	}
	return text
}

func (e sourceError) Unwrap() error { return e.err }

func (e sourceError) denied() bool {
	return errors.Is(e.err, rpctypes.ErrGRPCAuthFailed) ||
		status.Code(e.err) == codes.PermissionDenied
}

func (s *member) failed(call string, err error) error {
	if err == nil {
		return nil
	}
	return sourceError{s.address, call, err}
}

// connect returns a member that has a leader and accepts the credentials.
func connect(ctx context.Context, e Endpoint, user, password string) (_ *member, err error) {
	transport := insecure.NewCredentials()
	if e.TLS != nil {
		transport = credentials.NewTLS(e.TLS)
	}
	s := &member{address: e.Address}
	opts := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
	}
	if e.Dial != nil {
		opts = append(opts, grpc.WithContextDialer(e.Dial))
	}
	s.conn, err = grpc.NewClient("passthrough:///"+e.Address, opts...)
	if err != nil {
		return nil, s.failed("connect", err)
	}
	defer func() {
		if err != nil {
			s.close()
		}
	}()
	if user != "" {
		request := &pb.AuthenticateRequest{Name: user, Password: password}
		r, err := call(ctx, s, "authenticate", pb.NewAuthClient(s.conn).Authenticate, request)
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCAuthNotEnabled) {
			return nil, err
		}
		s.token = r.GetToken()
	}
	h, err := s.probe(ctx)
	s.cluster = h.GetClusterId()
	return s, err
}

func (s *member) close() { _ = s.conn.Close() } // nothing was written

// outgoing adds the token, and makes a member without a leader fail the call or the stream.
func (s *member) outgoing(ctx context.Context) context.Context {
	md := metadata.Pairs(rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	if s.token != "" {
		md.Set(rpctypes.TokenFieldNameGRPC, s.token)
	}
	return metadata.NewOutgoingContext(ctx, md)
}

func call[Request, Response any](
	ctx context.Context, s *member, name string,
	method func(context.Context, Request, ...grpc.CallOption) (Response, error), request Request,
) (Response, error) {
	ctx, cancel := context.WithTimeout(s.outgoing(ctx), callTimeout)
	defer cancel()
	response, err := method(ctx, request)
	return response, s.failed(name, err)
}

// probe makes a linearizable read, after which the member has applied every acknowledged write.
func (s *member) probe(ctx context.Context) (*pb.ResponseHeader, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	r, err := s.read(ctx, &pb.RangeRequest{Key: []byte{0}, CountOnly: true})
	if err == nil && s.cluster != 0 && r.Header.GetClusterId() != s.cluster {
		// gRPC reconnects by itself, and the address may be that of a load balancer.
		return nil, s.failed("read", errors.New("another cluster responded"))
	}
	return r.GetHeader(), err
}

func (s *member) revision(ctx context.Context) (int64, error) {
	h, err := s.probe(ctx)
	return h.GetRevision(), err
}

func (s *member) read(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	return call(ctx, s, "read", pb.NewKVClient(s.conn).Range, r)
}

// readKeys reads keys at one revision.
func (s *member) readKeys(
	ctx context.Context, keys [][]byte, revision int64,
) (*pb.TxnResponse, error) {
	return call(ctx, s, "read", pb.NewKVClient(s.conn).Txn, gets(keys, revision))
}

func gets(keys [][]byte, revision int64) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for _, key := range keys {
		r.Success = append(r.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{
			RequestRange: &pb.RangeRequest{Key: key, Revision: revision},
		}})
	}
	return r
}

// leases lists the source's leases.
func (s *member) leases(ctx context.Context) (map[int64]bool, error) {
	if _, err := s.probe(ctx); err != nil { // a member lists only what it has applied
		return nil, err
	}
	r, err := call(ctx, s, "list leases", pb.NewLeaseClient(s.conn).LeaseLeases,
		&pb.LeaseLeasesRequest{})
	return leaseSet(r), err
}

func (s *member) timeToLive(ctx context.Context, id int64) (*pb.LeaseTimeToLiveResponse, error) {
	return call(ctx, s, "read a lease", pb.NewLeaseClient(s.conn).LeaseTimeToLive,
		&pb.LeaseTimeToLiveRequest{ID: id})
}

// authStatus goes through the source's Raft log, so a later snapshot of this member is no older.
func (s *member) authStatus(ctx context.Context) (*pb.AuthStatusResponse, error) {
	return call(ctx, s, "read the auth status", pb.NewAuthClient(s.conn).AuthStatus,
		&pb.AuthStatusRequest{})
}

// snapshot writes a snapshot, which ends with its checksum.
func (s *member) snapshot(ctx context.Context, to io.Writer) error {
	ctx, cancel := context.WithCancel(s.outgoing(ctx))
	defer cancel()
	stalled := time.AfterFunc(callTimeout, cancel)
	defer stalled.Stop()
	stream, err := pb.NewMaintenanceClient(s.conn).Snapshot(ctx, &pb.SnapshotRequest{})
	for err == nil {
		var part *pb.SnapshotResponse
		if part, err = stream.Recv(); errors.Is(err, io.EOF) {
			return nil
		}
		if _, err := to.Write(part.GetBlob()); err != nil {
			return fmt.Errorf("save a snapshot: %w: set $TMPDIR to a directory with more space", err)
		}
		stalled.Reset(callTimeout)
	}
	return s.failed("take a snapshot", err)
}

// compactedError means that the source no longer has the revision at which a watch was to continue.
type compactedError struct{ revision int64 }

func (e compactedError) Error() string {
	return fmt.Sprintf("the source has compacted its history up to revision %d", e.revision)
}

// errStop ends a watch without an error.
var errStop = errors.New("stop watching")

// watch passes the responses of a watch on all keys to visit, until that returns an error.
func (s *member) watch(
	ctx context.Context, from int64, previous bool, visit func(*pb.WatchResponse) error,
) error {
	ctx, cancel := context.WithCancel(s.outgoing(ctx))
	defer cancel()
	stream, err := pb.NewWatchClient(s.conn).Watch(ctx)
	if err != nil {
		return s.failed("watch", err)
	}
	// If this fails, Recv returns the reason.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from,
			PrevKv: previous, Fragment: true,
		},
	}})
	for {
		r, err := stream.Recv()
		switch {
		case err != nil:
			return s.failed("watch", err)
		case r.CompactRevision != 0:
			return compactedError{r.CompactRevision}
		case r.Canceled:
			return s.failed("watch", fmt.Errorf("cancelled: %q", r.CancelReason))
		case len(r.Events) == 0:
			continue
		}
		if err := visit(r); errors.Is(err, errStop) {
			return nil
		} else if err != nil {
			return err
		}
	}
}

// compactedAbove returns the source's compaction revision if it is above the given one, or else 0.
func (s *member) compactedAbove(ctx context.Context, revision int64) (int64, error) {
	_, err := s.read(ctx, &pb.RangeRequest{Key: []byte{0}, CountOnly: true, Revision: revision})
	if !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	// Only a watch reveals the number.
	err = s.watch(ctx, revision, false, func(*pb.WatchResponse) error { return errStop })
	if compacted, ok := errors.AsType[compactedError](err); ok {
		return compacted.revision, nil
	}
	return 0, err
}
