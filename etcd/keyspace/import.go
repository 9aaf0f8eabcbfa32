package keyspace

import (
	"bytes"
	"encoding/binary"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// This file imports an etcd snapshot or a backup in several steps, because it may be large. Client
// requests are rejected until the last step, so a partial import is never visible. A new import
// deletes the data of an unfinished one. Each import has an ID, an odd number, so concurrent
// imports cannot mix. All releases with keyspaces support these steps.

// ImportID turns a random number into the ID of an import.
func ImportID(random uint64) uint64 { return random | 1 }

// BeginImport returns the request that starts the import with the given ID. The request deletes any
// data from an unfinished import, but keeps the keyspace's history. It fails if clients have stored
// keys or leases.
func BeginImport(number uint64) *pb.RangeResponse {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{MemberId: number}, More: true}
}

// ImportLease encodes a lease for ContinueImport, as an entry with an empty key. Send leases after
// the keys, because their TTLs start running as soon as the import ends.
func ImportLease(id, ttl int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Lease: id, Version: ttl}
}

// HeadContent returns the relative head row of a keyspace at a revision, without settings.
func HeadContent(revision int64) procedure.Row {
	return procedure.Row{Value: (&Head{Revision: max(revision, firstRevision)}).encode()}
}

// KeyContent returns the relative row of a key; see Page.
func KeyContent(kv *mvccpb.KeyValue) procedure.Row {
	return procedure.Row{Key: KeyRow(nil, kv.Key), Value: encode(kv)}
}

// LeaseContent returns the relative row of a lease; see Page.
func LeaseContent(id, ttl int64) procedure.Row {
	return procedure.Row{Key: LeaseRow(nil, id), Value: encodeTTL(max(ttl, MinTTL))}
}

// DecodeContent decodes a relative row within ContentSpan to an entry for ContinueImport: a key, or
// a lease as ImportLease encodes it. The result aliases the arguments.
func DecodeContent(relative, value []byte) (*mvccpb.KeyValue, error) {
	switch {
	case len(relative) > 1 && relative[0] == tagKey:
		return Decode(relative[1:], value)
	case len(relative) == 1+idLen && relative[0] == tagLease:
		if ttl, n := binary.Uvarint(value); n > 0 {
			return ImportLease(int64(binary.BigEndian.Uint64(relative[1:])), int64(ttl)), nil
		}
	}
	return nil, errMalformed
}

// ContinueImport returns the request that adds keys, with their revisions, or leases.
func ContinueImport(number uint64, list []*mvccpb.KeyValue) *pb.RangeResponse {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{MemberId: number}, Kvs: list}
}

// FinishImport returns the request that completes an import at the snapshot's revision.
func FinishImport(number uint64, revision int64) *pb.RangeResponse {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{
		MemberId: number, Revision: max(revision, firstRevision),
	}}
}

func (x *txn) load(r *pb.RangeResponse) proto.Message {
	resp := &pb.RangeResponse{Header: x.header()}
	number := r.Header.GetMemberId()
	switch {
	case r.More:
		if x.now.Loading == 0 && x.used() {
			x.fail(codeNotEmpty)
			return nil
		}
		x.now.Loading = number
		x.deleteAll()
		return resp
	case x.now.Loading == 0 || x.now.Loading != number:
		x.fail(codeImportConflict)
		return nil
	}
	x.add(r.Kvs)
	if at := r.Header.GetRevision(); at != 0 {
		if x.now.Revision > firstRevision {
			at = max(at, x.now.Revision+skippedRevisions)
		}
		x.now.Revision, x.now.Compacted, x.now.Loading = at, at, 0
		x.now.Since = x.rows.Past().Now()
		x.recordDeletion(r)
		resp.Header = x.header()
	}
	return resp
}

// add writes new keys and leases. It groups the rows by kind, because the engine seeks and inserts
// faster in key order.
func (x *txn) add(list []*mvccpb.KeyValue) {
	for _, kv := range list {
		if len(kv.Key) == 0 {
			ttl := LeaseContent(kv.Lease, kv.Version).Value
			if kv.Version == revokedTTL { // the backup lacks some of its keys
				ttl = encodeTTL(revokedTTL)
			}
			x.write(procedure.Row{Key: LeaseRow(x.head, kv.Lease), Value: ttl})
		} else {
			x.write(procedure.Row{Key: KeyRow(x.head, kv.Key), Value: encode(kv)})
		}
	}
	for _, kv := range list {
		if len(kv.Key) > 0 {
			x.write(procedure.Row{Key: nameRow(x.head, kv.Key)})
		}
	}
	for _, kv := range list {
		if len(kv.Key) > 0 {
			x.attach(kv.Key, 0, kv.Lease)
		}
	}
}

// used reports whether the keyspace has any key or lease.
func (x *txn) used() (found bool) {
	x.rows.Scan(row(x.head, tagAttached), row(x.head, tagName+1), 0, func(_, _ []byte) bool {
		found = true
		return false
	})
	return found
}

// deleteAllBytes bounds the row keys that one request of deleteAll deletes.
const deleteAllBytes = 8 << 20

// deleteAll deletes all rows, or as many as fit into one request.
func (x *txn) deleteAll() {
	size := 0
	x.rows.Scan(row(x.head, tagAttached), row(x.head, tagName+1), 0, func(key, _ []byte) bool {
		if size += len(key); size > deleteAllBytes {
			x.again = true
			return false
		}
		x.write(procedure.Row{Key: bytes.Clone(key), Delete: true})
		return true
	})
}
