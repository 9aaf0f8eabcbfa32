package keyspace

import (
	"bytes"
	"encoding/binary"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// MinTTL is the minimum lease TTL in seconds. As in etcd, shorter TTLs are rounded up.
const MinTTL = 2

const rowsPerKey = 3 // the key, name and attachment rows

// revokedTTL is the TTL of a lease whose keys take several revisions to delete. The first of them
// stores it, which commits the revocation: no renewal can extend such a lease, so every leader, of
// any release, expires it at once. Finishing thus depends on neither the caller nor the leader.
const revokedTTL = 0

func encodeTTL(ttl int64) []byte { return binary.AppendUvarint(nil, uint64(ttl)) }

// isLive reports whether the value of a lease row, which may be missing, allows attaching keys.
func isLive(value []byte) bool {
	ttl, _ := binary.Uvarint(value)
	return ttl != revokedTTL
}

func (x *txn) grant(r *pb.LeaseGrantRequest) proto.Message {
	if x.full() {
		x.fail(codeNoSpace)
		return nil
	}
	key := LeaseRow(x.head, r.ID)
	if _, there := x.get(key); there {
		x.fail(codeLeaseExists)
		return nil
	}
	ttl := max(r.TTL, MinTTL)
	x.write(procedure.Row{Key: key, Value: encodeTTL(ttl)})
	return &pb.LeaseGrantResponse{Header: x.header(), ID: r.ID, TTL: ttl}
}

func (x *txn) revoke(r *pb.LeaseRevokeRequest, expires bool, room int) proto.Message {
	key := LeaseRow(x.head, r.ID)
	value, there := x.get(key)
	if !there {
		if !expires {
			x.fail(codeLeaseNotFound)
		}
		return &pb.LeaseRevokeResponse{Header: x.header()}
	}
	// An expiry cannot be refused, so keys that exceed one revision are left to further requests.
	revoked := procedure.Row{Key: key, Value: encodeTTL(revokedTTL)}
	room -= revoked.Bytes()
	var list []*mvccpb.KeyValue
	from, to := attachedRows(x.head, r.ID)
	x.rows.Visit(from, to, func(attachment, _ []byte) bool {
		// An attachment is always written and deleted with its key, so the key need not be read.
		kv := &mvccpb.KeyValue{Key: attachment[len(from):], Lease: r.ID}
		if room -= x.removalBytes(kv); room >= 0 {
			list = append(list, detach(kv))
		}
		return room >= 0
	})
	x.remove(list...)
	x.again = room < 0
	if !x.again {
		x.write(procedure.Row{Key: key, Delete: true})
	} else if isLive(value) {
		x.write(revoked)
	}
	return &pb.LeaseRevokeResponse{Header: x.header()}
}

// attached returns the keys attached to a lease.
func attached(rows procedure.Rows, head []byte, lease int64) (keys [][]byte) {
	from, to := attachedRows(head, lease)
	rows.Visit(from, to, func(key, _ []byte) bool {
		keys = append(keys, bytes.Clone(key[len(from):]))
		return true
	})
	return keys
}

// Leases implements procedure.Interpreter.
func (Interpreter) Leases(head []byte) (start, end []byte) {
	return row(head, tagLease), row(head, tagLease+1)
}

// PrecedesRenewal implements procedure.Interpreter.
func (in Interpreter) PrecedesRenewal(query []byte) bool {
	_, query = in.cutAllowLarge(query)
	_, query, err := cutGuard(query)
	return err == nil && (query[0] == kindStatus || query[0] == kindAuth || query[0] == kindLease)
}

// Lease implements procedure.Interpreter.
func (Interpreter) Lease(key, value []byte) (id uint64, seconds uint32, ok bool) {
	_, rest, ok := kv.CutKeyspaceKey(key)
	if !ok || len(rest) != 1+idLen || rest[0] != tagLease {
		return 0, 0, false
	}
	ttl, _ := binary.Uvarint(value)
	return binary.BigEndian.Uint64(rest[1:]), uint32(min(ttl, math.MaxUint32)), true
}

// Expire implements procedure.Interpreter.
func (Interpreter) Expire(id uint64) []byte {
	return encodeAs(kindExpire, &pb.LeaseRevokeRequest{ID: int64(id)})
}

// CompactedThrough implements procedure.Interpreter. Head.Since itself stays readable.
func (Interpreter) CompactedThrough(value []byte) hlc.Timestamp {
	h, err := DecodeHead(value)
	if err != nil || h.Compacted == 0 || h.Since == 0 {
		return 0
	}
	return h.Since - 1
}

func (x *txn) compact(r *pb.CompactionRequest) proto.Message {
	switch {
	case r.Revision == 0 && x.now.Compacted == 0: // a no-op, which etcd accepts
		return &pb.CompactionResponse{Header: x.header()}
	case r.Revision <= x.now.Compacted:
		x.fail(codeCompacted)
		return nil
	case r.Revision > x.now.Revision:
		x.fail(codeFutureRev)
		return nil
	}
	x.now.Compacted, x.now.Since = r.Revision, writtenAt(x.rows.Past(), x.head, x.now, r.Revision)
	return &pb.CompactionResponse{Header: x.header()}
}

func (x *txn) alarm(r *pb.AlarmRequest) proto.Message {
	resp := &pb.AlarmResponse{Header: x.header()}
	about := r.Alarm == pb.AlarmType_NONE || r.Alarm == pb.AlarmType_NOSPACE
	was := x.now.Full
	switch r.Action {
	case pb.AlarmRequest_ACTIVATE:
		x.now.Full = x.now.Full || r.Alarm == pb.AlarmType_NOSPACE
		was = x.now.Full
	case pb.AlarmRequest_DEACTIVATE:
		x.now.Full = x.now.Full && !about
	}
	if was && about {
		resp.Alarms = []*pb.AlarmMember{{MemberID: r.MemberID, Alarm: pb.AlarmType_NOSPACE}}
	}
	return resp
}
