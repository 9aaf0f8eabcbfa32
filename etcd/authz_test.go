package etcd

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// oneCaller is both a fixed caller and a stream that accepts every message.
type oneCaller struct {
	grpc.ServerStream
	caller *access.Caller
}

func (o oneCaller) Caller(context.Context) (*access.Caller, error) { return o.caller, nil }
func (oneCaller) Refused(context.Context, string, string, string)  {}
func (oneCaller) Context() context.Context                         { return context.Background() }
func (oneCaller) SendMsg(any) error                                { return nil }
func (oneCaller) RecvMsg(any) error                                { return nil }

func TestAStreamCarriesNothingAfterItsTokenHasExpired(t *testing.T) {
	t.Parallel()
	var guard access.Guard
	hash := access.Hash{1}
	guard.Install(&metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{{
		Name:   "ann",
		Grants: []*metapb.AccessGrant{{Rights: uint32(access.Read | access.Write | access.Admin)}},
		Tokens: []*metapb.AccessToken{{Hash: hash[:], ExpiresMillis: 100}},
	}}})
	for name, use := range map[string]func(grpc.ServerStream, any) error{
		"send": grpc.ServerStream.SendMsg, "receive": grpc.ServerStream.RecvMsg,
	} {
		wall := int64(99)
		ann := oneCaller{caller: guard.Caller("ann", &hash, func() int64 { return wall })}
		info := &grpc.StreamServerInfo{FullMethod: pb.Watch_Watch_FullMethodName}
		err := New(Config{Auth: ann}).stream(nil, ann, info, func(_ any, s grpc.ServerStream) error {
			for wall < 200 && use(s, nil) == nil {
				wall++
			}
			return nil
		})
		if wall != 100 || !errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
			t.Errorf("%s until %d: %v", name, wall, err)
		}
	}
}

func TestAStreamOfANamelessCertificateEndsWithTheOpenCluster(t *testing.T) {
	t.Parallel()
	for name, closeCluster := range map[string]func(*access.Guard){
		"a first grant": func(g *access.Guard) { g.Install(access.First()) },
		"finalizing":    (*access.Guard).Close,
	} {
		var guard access.Guard
		guard.Install(&metapb.AccessList{})
		nameless := oneCaller{caller: guard.Caller(certs.Unnamed, nil, nil)}
		info := &grpc.StreamServerInfo{FullMethod: pb.Watch_Watch_FullMethodName}
		server := New(Config{Auth: nameless})
		err := server.stream(nil, nameless, info, func(_ any, s grpc.ServerStream) error {
			if err := s.SendMsg(nil); err != nil {
				t.Errorf("before %s: %v", name, err)
			}
			if closeCluster(&guard); s.Context().Err() == nil {
				t.Errorf("an idle stream outlasts %s", name)
			}
			return nil
		})
		if !errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
			t.Errorf("after %s: %v", name, err)
		}
	}
}

// An open cluster has no list that a node could save, so this follows each of its restarts.
func TestACallWaitsForTheAccessList(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		user string
		list *metapb.AccessList
		want codes.Code
	}{
		{"ann", &metapb.AccessList{}, codes.OK}, {certs.Unnamed, &metapb.AccessList{}, codes.OK},
		{"ann", access.First(), codes.PermissionDenied}, {"ann", nil, codes.Unavailable},
	} {
		synctest.Test(t, func(t *testing.T) {
			var guard access.Guard
			go func() {
				if synctest.Wait(); c.list != nil {
					guard.Install(c.list)
				}
			}()
			server := New(Config{Auth: oneCaller{caller: guard.Caller(c.user, nil, nil)}})
			if _, _, err := server.authorize(t.Context(), "", clusterAdmin); status.Code(err) != c.want {
				t.Errorf("%q with the list %v: %v, want %v", c.user, c.list, err, c.want)
			}
		})
	}
}
