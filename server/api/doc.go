// Package api serves the public API of the sharded keyspace (proto/apipb/flotilla.proto) as gRPC
// and as HTTP/JSON, and plain HTTP for single keys.
//
// A node runs each call through the Go client that is embedded in it, so there is one commit
// protocol and one set of guarantees. That client has the node's authority. Every request that it
// sends for a caller therefore passes the checks of the native protocol first (call.go).
//
// No state outlives a call. What a caller must remember is in its cursors and retry tokens
// (token.go), and what the cluster must remember is in request records (record.go), or for a
// single-use ID in the written versions (single_use.go).
//
//   - read.go, commit.go, watch.go, delete_range.go, session.go: the calls
//   - progress.go: how a watch's reader learns that it is up to date
//   - read_snapshot.go: how a read without a snapshot gets one
//   - batch.go, batch_shared.go, batch_decode.go: many reads and commits in one request
//   - grpc.go, http.go, http_keys.go, http_text.go, json.go: the transports
//   - http_base64.go, http_missing.go: mistakes in JSON that protojson would accept
//   - cluster.go: versions that another cluster has issued
//   - predecessors.go: clients that come from another cluster
//   - memory.go: what a call reserves from the node's budget
//
// # Rejected alternatives
//
//   - The request ID as the write ID. Two nodes would then coordinate one transaction, and one of
//     them could release the locks that the other commits. A single-use ID is only one half of
//     the write ID, so each delivery remains a transaction of its own.
//   - A unary Batch, whose results would all wait for a lost range, or a bidirectional stream,
//     which does not fit HTTP/1.1 and would pin a client to one node.
//   - grpc-gateway, which the etcd API uses. It needs annotations that a stock gRPC package cannot
//     load from one file, and its router unescapes and splits paths, which would change keys.
package api
