package distance

import (
	"context"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
)

// etcdCall is an operation that runs in each etcdRole. No limit is above the count of etcd 3.7,
// unless a comment says why. There, a write or a linearizable read takes two round trips at a
// follower and one at the leader, a renewal or a TTL one and none, and any other call none.
type etcdCall struct {
	name                     string
	n                        int
	follower, leader, client int
	onlyWithAuth             bool
	aftermath                time.Duration
	manual                   string
	prepare                  func(e *etcdClient, n int) (call func())
}

func registerEtcd(lists ...[]etcdCall) bool {
	for _, role := range []etcdRole{atFollower, atLeader, withAuth} {
		for _, list := range lists {
			for _, call := range list {
				o := operation{
					name: fmt.Sprintf("etcd: %s (%s)", call.name, role), n: call.n,
					regions: call.follower, client: call.client, aftermath: call.aftermath,
					prepare: func(c *cluster, n int) func() { return call.prepare(c.etcd(role), n) },
				}
				switch role {
				case atFollower:
					o.manual = call.manual
				case atLeader:
					o.regions = call.leader
				case withAuth:
				}
				if role == withAuth || !call.onlyWithAuth {
					register("etcd", o)
				}
			}
		}
	}
	return true
}

var _ = registerEtcd(etcdKeyCalls, etcdLeaseCalls, etcdWatchCalls, etcdLockCalls, etcdAdminCalls)

// etcdOnly returns the preparation of a call that needs none.
func etcdOnly(call func(e *etcdClient)) func(*etcdClient, int) func() {
	return func(e *etcdClient, _ int) func() { return func() { call(e) } }
}

func etcdRange(serializable bool) func(*etcdClient, int) func() {
	return func(e *etcdClient, n int) func() {
		r := e.keys(n, 0)
		r.Serializable = serializable
		return func() {
			got, err := e.Range(e.user, r)
			e.must(err)
			e.equal("the number of keys", len(got.Kvs), n)
		}
	}
}

func etcdReadTxn(serializable bool) func(*etcdClient, int) func() {
	return etcdOnly(func(e *etcdClient) {
		r := &pb.RangeRequest{Key: []byte("first"), Serializable: serializable}
		got, err := e.Txn(e.user, &pb.TxnRequest{
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: r}}},
		})
		e.must(err)
		e.equal("the count", got.Responses[0].GetResponseRange().Count, 1)
	})
}

var etcdKeyCalls = []etcdCall{
	{
		name: "Put", follower: 2, leader: 1, client: 1, manual: "etcd: put, at a follower",
		prepare: etcdOnly(func(e *etcdClient) { e.put("k") }),
	},
	{
		name: "Put with a lease", follower: 2, leader: 1, client: 1,
		prepare: func(e *etcdClient, _ int) func() {
			r := &pb.PutRequest{Key: []byte("leased"), Lease: e.leases(1)[0]}
			return func() { e.ok(e.Put(e.user, r)) }
		},
	},
	{name: "Range", n: 10, follower: 1, client: 1, prepare: etcdRange(false)},
	{
		name: "serializable Range", n: 10, client: 1, prepare: etcdRange(true),
		manual: "etcd: serializable get, at a follower",
	},
	{
		name: "3 times N Puts, then a serializable Range", n: 2, follower: 6, leader: 3, client: 6,
		prepare: func(e *etcdClient, n int) func() {
			return func() {
				for range 3 {
					r := e.keys(n, 0)
					r.Serializable = true
					got, err := e.Range(e.user, r)
					e.must(err)
					e.equal("the number of keys", len(got.Kvs), n)
				}
			}
		},
	},
	{
		name: "RangeStream", n: 10, follower: 1, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			r := e.keys(n, 0)
			return func() {
				stream, err := e.RangeStream(e.user, r)
				e.must(err)
				e.equal("the number of messages", drain(e, stream.Recv), 1)
			}
		},
	},
	{
		name: "DeleteRange", n: 10, follower: 2, leader: 1, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			r := e.keys(n, 0)
			return func() {
				got, err := e.DeleteRange(e.user, &pb.DeleteRangeRequest{Key: r.Key, RangeEnd: r.RangeEnd})
				e.must(err)
				e.equal("the number of keys", got.Deleted, n)
			}
		},
	},
	{
		name: "guarded Txn", n: 10, follower: 2, leader: 1, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			r, prefix := &pb.TxnRequest{}, e.prefix()
			for i := range n {
				put := &pb.PutRequest{Key: fmt.Append(nil, prefix, i)}
				r.Compare = append(r.Compare, &pb.Compare{Key: put.Key})
				op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
				r.Success = append(r.Success, op)
			}
			return func() {
				got, err := e.Txn(e.user, r)
				e.must(err)
				e.equal("the success", got.Succeeded, true)
			}
		},
	},
	{name: "read-only Txn", follower: 1, client: 1, prepare: etcdReadTxn(false)},
	{name: "serializable Txn", client: 1, prepare: etcdReadTxn(true)},
	{
		name: "Compact", follower: 2, leader: 1, client: 1,
		aftermath: 3 * time.Second, // garbage collection starts within a second
		prepare: func(e *etcdClient, _ int) func() {
			r := &pb.CompactionRequest{Revision: e.put("k")}
			return func() { e.ok(e.Compact(e.root, r)) }
		},
	},
}

func (e *etcdClient) renew(ids []int64) {
	stream, err := e.LeaseKeepAlive(e.user)
	e.must(err)
	for _, id := range ids {
		e.must(stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	}
	e.must(stream.CloseSend())
	for _, id := range ids {
		r, err := stream.Recv()
		e.must(err)
		e.equal("the renewal", []any{r.ID, r.TTL > 0}, []any{id, true})
	}
}

var etcdLeaseCalls = []etcdCall{
	{
		name: "LeaseGrant", follower: 2, leader: 1, client: 1,
		prepare: etcdOnly(func(e *etcdClient) { e.leases(1) }),
	},
	{
		name: "LeaseKeepAlive", n: 20, follower: 1, client: 1,
		manual: "etcd: renew 200 leases on one stream, at a follower",
		prepare: func(e *etcdClient, n int) func() {
			ids := e.leases(n)
			e.keys(1, ids[0])
			return func() { e.renew(ids) }
		},
	},
	{
		name: "LeaseTimeToLive", n: 10, follower: 1, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			r := &pb.LeaseTimeToLiveRequest{ID: e.leases(1)[0], Keys: true}
			e.keys(n, r.ID)
			return func() {
				got, err := e.LeaseTimeToLive(e.user, r)
				e.must(err)
				e.equal("the keys and the TTL", []any{len(got.Keys), got.TTL > 0}, []any{n, true})
			}
		},
	},
	{
		name: "LeaseLeases", n: 10, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			e.leases(n)
			return func() {
				got, err := e.LeaseLeases(e.user, &pb.LeaseLeasesRequest{})
				e.must(err)
				e.equal("that all are listed", len(got.Leases) >= n, true)
			}
		},
	},
	{
		name: "LeaseRevoke", n: 10, follower: 2, leader: 1, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			r := &pb.LeaseRevokeRequest{ID: e.leases(1)[0]}
			e.keys(n, r.ID)
			return func() { e.ok(e.LeaseRevoke(e.user, r)) }
		},
	},
	{
		name: "20 Puts in turn while leases expire", follower: 40, leader: 20, client: 20,
		prepare: func(e *etcdClient, _ int) func() {
			// Five leases with a key each become due in every second of the call.
			prefix := e.prefix()
			e.together(25, func(i int) error {
				time.Sleep(time.Duration(i) * time.Second / 5)
				r, err := e.LeaseGrant(e.user, &pb.LeaseGrantRequest{TTL: 5})
				if err == nil {
					_, err = e.Put(e.user, &pb.PutRequest{Key: fmt.Append(nil, prefix, i), Lease: r.ID})
				}
				return err
			})
			return func() {
				for range 20 {
					e.put("k")
				}
			}
		},
	},
	{
		// One more than etcd, whose next leader restarts every TTL. Here that leader continues from
		// a checkpoint, which must first be replaced, or the lease could expire early.
		name: "LeaseKeepAlive after a checkpoint", follower: 2, leader: 1, client: 1,
		prepare: func(e *etcdClient, _ int) func() {
			// A new leader writes a checkpoint every 10 s, so none is in flight during the call.
			e.nearby(e.startTerm)
			ids := e.leases(1)
			time.Sleep(21 * time.Second)
			e.put("first") // confirms the term
			return func() { e.renew(ids) }
		},
	},
}

var etcdWatchCalls = []etcdCall{
	{
		name: "Watch from an old revision, and its events", n: 10, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			from := e.put("k") + 1
			r := e.keys(n, 0)
			old := &pb.WatchCreateRequest{Key: r.Key, RangeEnd: r.RangeEnd, StartRevision: from}
			return func() {
				stream, closeStream := e.watchStream()
				defer closeStream()
				e.create(stream, old)
				e.equal("the creation", e.next(stream).Created, true)
				e.equal("the number of events", len(e.next(stream).Events), n)
			}
		},
	},
	{
		name: "create and cancel N watches, and request progress", n: 20, client: 1,
		manual: "etcd: open and cancel 200 watches on one stream, at a follower",
		prepare: func(e *etcdClient, n int) func() {
			return func() {
				stream, closeStream := e.watchStream()
				defer closeStream()
				for id := range int64(n) {
					e.create(stream, &pb.WatchCreateRequest{Key: fmt.Append(nil, "k", id)})
					r := &pb.WatchCancelRequest{WatchId: id}
					cancel := &pb.WatchRequest_CancelRequest{CancelRequest: r}
					e.must(stream.Send(&pb.WatchRequest{RequestUnion: cancel}))
				}
				e.create(stream, &pb.WatchCreateRequest{Key: []byte("k")})
				e.must(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}}))
				for i := range 2*n + 1 {
					r := e.next(stream)
					e.equal("the response", []any{r.WatchId, r.Canceled}, []any{i / 2, i%2 == 1})
				}
				e.equal("the ID of the progress response", e.next(stream).WatchId, -1)
			}
		},
	},
	{
		name: "10 watches in turn, as clientv3 opens them", client: 10,
		prepare: etcdOnly(func(e *etcdClient) {
			stream, closeStream := e.watchStream()
			defer closeStream()
			for id := range 10 {
				e.create(stream, &pb.WatchCreateRequest{Key: []byte("k")})
				e.equal("the ID", e.next(stream).WatchId, id)
			}
		}),
	},
	{
		name: "Put, and its event at N watches", n: 10, follower: 2, leader: 1, client: 1,
		prepare: func(e *etcdClient, n int) func() {
			stream, closeStream := e.watchStream()
			for range n {
				e.create(stream, &pb.WatchCreateRequest{Key: []byte("k")})
				e.next(stream)
			}
			return func() {
				defer closeStream()
				revision := e.put("k")
				for range n {
					e.equal("the revision", e.next(stream).Events[0].Kv.ModRevision, revision)
				}
			}
		},
	},
}

func (e *etcdClient) campaign(name []byte, lease int64) *etcdlockpb.LeaderKey {
	won := &etcdlockpb.CampaignResponse{}
	e.invoke("/v3electionpb.Election/Campaign", &etcdlockpb.CampaignRequest{Name: name, Lease: lease}, won)
	return won.Leader
}

var etcdLockCalls = []etcdCall{
	{
		name: "Lock and Unlock", follower: 4, leader: 2, client: 2,
		prepare: func(e *etcdClient, _ int) func() {
			r := &etcdlockpb.LockRequest{Name: []byte(e.prefix()), Lease: e.leases(1)[0]}
			return func() {
				held, done := &etcdlockpb.LockResponse{}, &etcdlockpb.HeaderResponse{}
				e.invoke("/v3lockpb.Lock/Lock", r, held)
				e.invoke("/v3lockpb.Lock/Unlock", &etcdlockpb.UnlockRequest{Key: held.Key}, done)
			}
		},
	},
	{
		name: "Campaign, Proclaim and Resign", follower: 6, leader: 3, client: 3,
		prepare: func(e *etcdClient, _ int) func() {
			name, lease, done := []byte(e.prefix()), e.leases(1)[0], &etcdlockpb.HeaderResponse{}
			return func() {
				leader := e.campaign(name, lease)
				e.invoke("/v3electionpb.Election/Proclaim", &etcdlockpb.ProclaimRequest{Leader: leader}, done)
				e.invoke("/v3electionpb.Election/Resign", &etcdlockpb.ResignRequest{Leader: leader}, done)
			}
		},
	},
	{
		name: "Leader and Observe", follower: 2, client: 2,
		prepare: func(e *etcdClient, _ int) func() {
			r, got := &etcdlockpb.LeaderRequest{Name: []byte(e.prefix())}, &etcdlockpb.LeaderResponse{}
			leader := e.campaign(r.Name, e.leases(1)[0])
			return func() {
				e.invoke("/v3electionpb.Election/Leader", r, got)
				ctx, cancel := context.WithCancel(e.user)
				defer cancel()
				stream, err := e.Conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true},
					"/v3electionpb.Election/Observe")
				e.must(err)
				e.must(stream.SendMsg(r))
				e.must(stream.RecvMsg(got))
				e.equal("the leader", got.Kv.Key, leader.Key)
			}
		},
	},
}

// Snapshot needs a real disk, so package etcd counts its round trips.
var etcdAdminCalls = []etcdCall{
	{
		name: "Status", client: 1,
		prepare: etcdOnly(func(e *etcdClient) { e.ok(e.Status(e.user, &pb.StatusRequest{})) }),
	},
	{
		name: "MemberList", client: 1,
		prepare: etcdOnly(func(e *etcdClient) { e.ok(e.MemberList(e.user, &pb.MemberListRequest{})) }),
	},
	{
		name: "Hash, HashKV and Defragment", client: 3,
		prepare: etcdOnly(func(e *etcdClient) {
			e.ok(e.Hash(e.root, &pb.HashRequest{}))
			e.ok(e.HashKV(e.root, &pb.HashKVRequest{}))
			e.ok(e.Defragment(e.root, &pb.DefragmentRequest{}))
		}),
	},
	{
		name: "raise and disarm an Alarm", follower: 4, leader: 2, client: 2,
		prepare: etcdOnly(func(e *etcdClient) {
			r := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}
			e.ok(e.Alarm(e.root, r))
			r.Action = pb.AlarmRequest_DEACTIVATE
			e.ok(e.Alarm(e.root, r))
		}),
	},
	{
		name: "the 6 refused calls", client: 6,
		prepare: etcdOnly(func(e *etcdClient) {
			refused := func(_ any, err error) { e.equal("the refusal", err != nil, true) }
			refused(e.MemberAdd(e.root, &pb.MemberAddRequest{}))
			refused(e.MemberRemove(e.root, &pb.MemberRemoveRequest{}))
			refused(e.MemberUpdate(e.root, &pb.MemberUpdateRequest{}))
			refused(e.MemberPromote(e.root, &pb.MemberPromoteRequest{}))
			refused(e.MoveLeader(e.root, &pb.MoveLeaderRequest{}))
			refused(e.Downgrade(e.root, &pb.DowngradeRequest{}))
		}),
	},
	{
		name: "the 9 changes to users and roles", follower: 18, leader: 9, client: 9,
		prepare: etcdOnly(func(e *etcdClient) {
			const x = "x"
			e.ok(e.RoleAdd(e.root, &pb.AuthRoleAddRequest{Name: x}))
			e.ok(e.RoleGrantPermission(e.root,
				&pb.AuthRoleGrantPermissionRequest{Name: x, Perm: &authpb.Permission{Key: []byte(x)}}))
			e.ok(e.UserAdd(e.root, &pb.AuthUserAddRequest{Name: x, Password: x}))
			e.ok(e.UserChangePassword(e.root, &pb.AuthUserChangePasswordRequest{Name: x}))
			e.ok(e.UserGrantRole(e.root, &pb.AuthUserGrantRoleRequest{User: x, Role: x}))
			e.ok(e.UserRevokeRole(e.root, &pb.AuthUserRevokeRoleRequest{Name: x, Role: x}))
			e.ok(e.RoleRevokePermission(e.root, &pb.AuthRoleRevokePermissionRequest{Role: x, Key: []byte(x)}))
			e.ok(e.UserDelete(e.root, &pb.AuthUserDeleteRequest{Name: x}))
			e.ok(e.RoleDelete(e.root, &pb.AuthRoleDeleteRequest{Role: x}))
		}),
	},
	{
		name: "AuthStatus, UserList and RoleList", follower: 6, client: 3,
		prepare: etcdOnly(func(e *etcdClient) {
			e.ok(e.AuthStatus(e.root, &pb.AuthStatusRequest{}))
			e.ok(e.UserList(e.root, &pb.AuthUserListRequest{}))
			e.ok(e.RoleList(e.root, &pb.AuthRoleListRequest{}))
		}),
	},
	{
		name: "UserGet, RoleGet and Authenticate", follower: 3, client: 3, onlyWithAuth: true,
		prepare: etcdOnly(func(e *etcdClient) {
			e.ok(e.UserGet(e.user, &pb.AuthUserGetRequest{Name: "app"}))
			e.ok(e.RoleGet(e.user, &pb.AuthRoleGetRequest{Role: "app"}))
			e.logIn("app")
		}),
	},
	{
		name: "AuthDisable and AuthEnable", follower: 4, client: 2, onlyWithAuth: true,
		prepare: etcdOnly(func(e *etcdClient) {
			e.ok(e.AuthDisable(e.root, &pb.AuthDisableRequest{}))
			e.ok(e.AuthEnable(e.ctx, &pb.AuthEnableRequest{}))
		}),
	},
}
