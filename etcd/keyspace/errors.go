package keyspace

import (
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

var errMalformed = errors.New("malformed keyspace row or request")

// ErrNotEmpty is the response to BeginImport if clients have stored keys or leases.
//
//lint:allow package-var an immutable error value
var ErrNotEmpty = status.Error(codes.FailedPrecondition, "the keyspace already has keys or leases: import into another keyspace, or delete them with \"flotilla etcd rm\"")

// errorCode is the reason why a request was rejected without effect. The numbers are part of the
// protocol between nodes.
type errorCode byte

const (
	codeOK errorCode = iota
	codeCompacted
	codeFutureRev
	codeKeyNotFound
	codeLeaseNotFound
	codeLeaseExists
	codeNoSpace
	codeTooLarge
	codeCorrupt
	codeNotEmpty
	codeImporting
	codeImportConflict

	codeTooManyOps errorCode = 64
)

// err returns the error that etcd clients expect for the code.
func (f errorCode) err() error {
	switch f {
	case codeOK:
		return nil
	case codeCompacted:
		return rpctypes.ErrGRPCCompacted
	case codeFutureRev:
		return rpctypes.ErrGRPCFutureRev
	case codeKeyNotFound:
		return rpctypes.ErrGRPCKeyNotFound
	case codeLeaseNotFound:
		return rpctypes.ErrGRPCLeaseNotFound
	case codeLeaseExists:
		return rpctypes.ErrGRPCLeaseExist
	case codeNoSpace:
		return rpctypes.ErrGRPCNoSpace
	case codeTooLarge:
		return rpctypes.ErrGRPCRequestTooLarge
	case codeTooManyOps:
		return rpctypes.ErrGRPCTooManyOps
	case codeNotEmpty:
		return ErrNotEmpty
	case codeImporting:
		return status.Error(codes.Unavailable, "etcdserver: the keyspace is being restored, or a snapshot is being imported into it: wait for \"flotilla restore\" or \"flotilla etcd import\", or rerun it if it failed")
	case codeImportConflict:
		return status.Error(codes.Aborted, "another import or restore of the keyspace has started, or the keyspace was deleted or recovered")
	}
	return rpctypes.ErrGRPCCorrupt // or a code from a newer node
}

// encodeResponse returns a one-byte error code, followed by the message on success. The code is
// codeTooLarge if the message exceeds MaxResponseBytes.
func encodeResponse(f errorCode, m proto.Message) []byte {
	if f != codeOK {
		return []byte{byte(f)}
	}
	if size := proto.Size(m); size <= MaxResponseBytes {
		if b, err := marshal(byte(codeOK), m, size); err == nil {
			return b
		}
	}
	return []byte{byte(codeTooLarge)}
}

// DecodeResponse decodes a response into m, or returns the error that etcd clients expect.
func DecodeResponse(data []byte, m proto.Message) error {
	if len(data) == 0 {
		return errMalformed
	}
	if err := errorCode(data[0]).err(); err != nil {
		return err
	}
	return proto.Unmarshal(data[1:], m)
}
