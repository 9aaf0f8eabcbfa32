package authmatrix

import (
	"fmt"
	"strings"
)

// The keys that exist before each call. Only root may access those under /b/, and no request names
// /b/hidden. Lease 1 has a key under /a/, lease 2 one under /b/, lease 3 both, and lease 4 none.
const seed = `success{request_put{key:"/a/1" value:"one"}}
	success{request_put{key:"/a/e/1" value:"leader" lease:1}}
	success{request_put{key:"/a/shared" value:"two" lease:3}}
	success{request_put{key:"/b/1" value:"classified"}}
	success{request_put{key:"/b/e/hidden" value:"classified" lease:2}}
	success{request_put{key:"/b/hidden" value:"classified" lease:3}}
	success{request_put{key:"/k" value:"three"}}
	success{request_put{key:"/k/hidden" value:"classified"}}
	success{request_put{key:"/z/1" value:"four"}}`

const leases = 4

// setup creates the users. "owner" gets /a/ as two adjacent ranges in different roles, a single
// key, and a range without an upper bound.
const setup = `Auth.AuthEnable
Auth.UserAdd name:"root" password:"root"
Auth.AuthEnable
Auth.UserGrantRole user:"root" role:"root"
Auth.RoleAdd name:"root"
Auth.UserAdd name:"idle" password:"idle"
Auth.UserAdd name:"reader" password:"reader"
Auth.UserAdd name:"writer" password:"writer"
Auth.UserAdd name:"owner" password:"owner"
Auth.RoleAdd name:"read"
Auth.RoleAdd name:"write"
Auth.RoleAdd name:"low"
Auth.RoleAdd name:"high"
Auth.RoleGrantPermission name:"read" perm{permType:READ key:"/a/" range_end:"/a0"}
Auth.RoleGrantPermission name:"write" perm{permType:WRITE key:"/a/" range_end:"/a0"}
Auth.RoleGrantPermission name:"low" perm{permType:READWRITE key:"/a/" range_end:"/a/m"}
Auth.RoleGrantPermission name:"high" perm{permType:READWRITE key:"/z/" range_end:"\000"}
Auth.RoleGrantPermission name:"high" perm{permType:READWRITE key:"/a/m" range_end:"/a0"}
Auth.RoleGrantPermission name:"high" perm{permType:READWRITE key:"/k"}
Auth.UserGrantRole user:"reader" role:"read"
Auth.UserGrantRole user:"writer" role:"write"
Auth.UserGrantRole user:"owner" role:"low"
Auth.UserGrantRole user:"owner" role:"high"
Auth.Authenticate name:"root" password:"root"
Auth.AuthStatus
Auth.AuthEnable`

// keyless holds the calls that are not generated from keys. Root is the last caller, so its changes
// affect only the following lines.
const keyless = `KV.Txn
Lease.LeaseGrant ID:9 TTL:3600
Lease.LeaseLeases
Maintenance.Status
Maintenance.Alarm action:GET
Maintenance.Alarm action:DEACTIVATE alarm:NOSPACE
Maintenance.Defragment
Maintenance.Hash
Maintenance.HashKV
Maintenance.Snapshot
Maintenance.MoveLeader targetID:1
Maintenance.Downgrade version:"3.0"
Cluster.MemberList
Cluster.MemberAdd peerURLs:"http://127.0.0.1:1" isLearner:true
Cluster.MemberRemove ID:1
Cluster.MemberUpdate ID:1 peerURLs:"http://127.0.0.1:1"
Cluster.MemberPromote ID:1
KV.Compact revision:2
Auth.AuthEnable
Auth.AuthStatus
Auth.Authenticate name:"owner" password:"wrong"
Auth.Authenticate name:"absent" password:"wrong"
Auth.UserList
Auth.RoleList
Auth.UserGet name:"owner"
Auth.UserGet name:"absent"
Auth.UserGet
Auth.RoleGet role:"high"
Auth.RoleGet role:"root"
Auth.RoleGet role:"absent"
Auth.UserAdd name:"new" options{no_password:true}
Auth.UserAdd name:"new" options{no_password:true}
Auth.UserAdd options{no_password:true}
Auth.Authenticate name:"new"
Auth.UserChangePassword name:"new" hashedPassword:"YQ=="
Auth.UserChangePassword name:"absent"
Auth.RoleAdd name:"new"
Auth.RoleAdd name:"new"
Auth.RoleAdd
Auth.RoleGrantPermission name:"new" perm{key:"m" range_end:"n"}
Auth.RoleGrantPermission name:"new" perm{permType:WRITE key:"m" range_end:"n"}
Auth.RoleGrantPermission name:"new" perm{key:"m"}
Auth.RoleGrantPermission name:"new" perm{key:"c"}
Auth.RoleGrantPermission name:"new" perm{key:"n" range_end:"m"}
Auth.RoleGrantPermission name:"new" perm{range_end:"\000"}
Auth.RoleGrantPermission name:"new"
Auth.RoleGrantPermission name:"absent" perm{key:"m"}
Auth.RoleGet role:"new"
Auth.RoleRevokePermission role:"new" key:"m" range_end:"n"
Auth.RoleRevokePermission role:"new" key:"m" range_end:"n"
Auth.RoleRevokePermission role:"absent" key:"m"
Auth.UserGrantRole user:"new" role:"new"
Auth.UserGrantRole user:"new" role:"new"
Auth.UserGrantRole user:"new" role:"low"
Auth.UserGrantRole user:"new" role:"absent"
Auth.UserGrantRole user:"absent" role:"new"
Auth.UserGet name:"new"
Auth.UserRevokeRole name:"new" role:"low"
Auth.UserRevokeRole name:"new" role:"low"
Auth.UserRevokeRole name:"root" role:"root"
Auth.RoleDelete role:"new"
Auth.RoleDelete role:"new"
Auth.RoleDelete role:"root"
Auth.UserGet name:"new"
Auth.UserDelete name:"new"
Auth.UserDelete name:"new"
Auth.UserDelete name:"root"
Auth.RoleRevokePermission role:"high" key:"/k"
KV.Range key:"/k"
Auth.UserChangePassword name:"reader" password:"other"
Auth.UserDelete name:"writer"
KV.Range key:"/a/1"
Auth.AuthStatus
Auth.AuthDisable
Auth.AuthStatus
Auth.UserList`

// Requests returns the rows of the matrix: a method, and its request in protobuf's text format.
func Requests() (list []string) {
	add := func(format string, args ...any) { list = append(list, fmt.Sprintf(format, args...)) }
	inTxn := func(op string) {
		add("KV.Txn success{%s}", op)
		add("KV.Txn failure{%s}", op)
		add("KV.Txn failure{request_txn{success{%s}}}", op)
	}
	for _, keys := range []string{
		`key:"/a/1"`, `key:"/b/1"`, `key:"/a/" range_end:"/a0"`, `key:"/a/" range_end:"/b0"`,
		`key:"/a/1" range_end:"\000"`,
	} {
		add("KV.RangeStream %s", keys)
		add("KV.Range %s count_only:true serializable:true", keys)
		add("Watch.Watch create_request{%s}", keys)
		add("KV.Txn compare{%s target:VERSION result:GREATER}", keys)
		add("KV.Txn failure{request_txn{compare{%s}}}", keys)
		inTxn("request_range{" + keys + "}")
		for _, option := range []string{"", " prev_kv:true"} {
			add("KV.DeleteRange %s%s", keys, option)
			inTxn("request_delete_range{" + keys + option + "}")
		}
	}
	for _, keys := range []string{
		`key:"/a/1"`, `key:"/b/1"`, `key:"/a/1" revision:2`, `key:"/a0"`, `key:"/a"`, `key:"/k"`,
		`key:"/a/" range_end:"/a0"`, `key:"/a/" range_end:"/a0\000"`, `key:"/a" range_end:"/a0"`,
		`key:"/k" range_end:"/k\000"`, `key:"/k" range_end:"/k0"`, `key:"/z/" range_end:"\000"`,
		`key:"/a/1" range_end:"/"`, `key:"/b/1" range_end:"/a/1"`, `key:"\000" range_end:"\000"`,
	} {
		add("KV.Range %s", keys)
	}
	add("Watch.Watch create_request{}")
	for _, put := range []string{
		`key:"/a/1"`, `key:"/b/1"`, `key:"/a/1" prev_kv:true`, `key:"/b/1" prev_kv:true`,
		`key:"/a/1" ignore_value:true`, `key:"/a/shared" ignore_lease:true`, `key:"/a/1" lease:1`,
		`key:"/a/1" lease:2`, `key:"/a/1" lease:3`, `key:"/a/1" lease:4`, `key:"/a/1" lease:5`,
	} {
		add("KV.Put %s", put)
		inTxn("request_put{" + put + "}")
	}
	for id := 1; id <= leases+1; id++ {
		add("Lease.LeaseTimeToLive ID:%d", id)
		add("Lease.LeaseTimeToLive ID:%d keys:true", id)
		add("Lease.LeaseKeepAlive ID:%d", id)
		add("Lease.LeaseRevoke ID:%d", id)
	}
	for _, prefix := range []string{"/a/", "/b/"} {
		add(`Lock.Lock name:"%sfree" lease:4`, prefix)
		add(`Lock.Unlock key:"%s1"`, prefix)
		add(`Election.Campaign name:"%sfree" lease:4`, prefix)
		add(`Election.Leader name:"%se"`, prefix)
		add(`Election.Proclaim leader{name:"%[1]se" key:"%[1]s1" rev:1 lease:4}`, prefix)
		add(`Election.Resign leader{name:"%[1]se" key:"%[1]s1" rev:1 lease:4}`, prefix)
		add(`Election.Observe name:"%se"`, prefix)
	}
	add(`Lock.Lock name:"/a/free" lease:2`)
	return append(list, strings.Split(keyless, "\n")...)
}
