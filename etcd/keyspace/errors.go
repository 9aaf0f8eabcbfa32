package keyspace

import (
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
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

// Codes about sizes.
const (
	codeHeld     errorCode = 96 + iota // not an error; see FetchLarge
	codeHeldFull                       // the node holds too many large responses

	// These follow codeTooLarge in a response.
	codeLarge // see IsLarge
	codeResponseTooLarge
	codeWriteTooLarge
)

func (f errorCode) encode() []byte {
	if codeLarge <= f && f <= codeWriteTooLarge {
		return []byte{byte(codeTooLarge), byte(f)}
	}
	return []byte{byte(f)}
}

// codeOf returns the code of a response, which must not be empty.
func codeOf(response []byte) errorCode {
	if errorCode(response[0]) == codeTooLarge && len(response) > 1 {
		return errorCode(response[1])
	}
	return errorCode(response[0])
}

// Codes about users and roles.
const (
	codeAuthChanged errorCode = 32 + iota
	codeDenied
	codeAuthTooLarge
	codeAuthFirst // of authErrors
)

// authErrors returns the errors of the Auth API in the order of their codes.
func authErrors() []error {
	return []error{
		rpctypes.ErrGRPCRootUserNotExist, rpctypes.ErrGRPCRootRoleNotExist,
		rpctypes.ErrGRPCUserAlreadyExist, rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCUserNotFound,
		rpctypes.ErrGRPCRoleAlreadyExist, rpctypes.ErrGRPCRoleEmpty, rpctypes.ErrGRPCRoleNotFound,
		rpctypes.ErrGRPCRoleNotGranted, rpctypes.ErrGRPCPermissionNotGiven,
		rpctypes.ErrGRPCPermissionNotGranted, rpctypes.ErrGRPCInvalidAuthMgmt,
	}
}

// ErrAuthChanged is the response to a request whose Guard is out of date. The request had no
// effect.
//
//lint:allow package-var an immutable error value
var ErrAuthChanged = rpctypes.ErrGRPCAuthOldRevision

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
	case codeTooLarge, codeLarge:
		return rpctypes.ErrGRPCRequestTooLarge
	case codeHeldFull:
		return rpctypes.ErrGRPCRequestTooManyRequests
	case codeResponseTooLarge:
		return status.Errorf(codes.InvalidArgument, "etcdserver: the response would exceed the limit of %d MiB (less on a node with under 5 GiB of memory), and nothing was changed: use narrower ranges, or omit prev_kv", MaxLargeResponseBytes>>20)
	case codeWriteTooLarge:
		return status.Errorf(codes.InvalidArgument, "etcdserver: the request changes more keys than fit into one revision (%d MiB of log), and nothing was changed: divide it, for example into several longer prefixes", procedure.MaxWriteBytes>>20)
	case codeTooManyOps:
		return rpctypes.ErrGRPCTooManyOps
	case codeNotEmpty:
		return ErrNotEmpty
	case codeImporting:
		return status.Error(codes.Unavailable, "etcdserver: the keyspace is being restored, or a snapshot is being imported into it: wait for \"flotilla restore\" or \"flotilla etcd import\", or rerun it if it failed")
	case codeImportConflict:
		return status.Error(codes.Aborted, "another import or restore of the keyspace has started, or the keyspace was deleted or recovered")
	case codeMigrating, codeFenced, codeDiverged, codeMigrationQuota:
		return f.migrationError()
	case codeAuthChanged:
		return ErrAuthChanged
	case codeDenied:
		return rpctypes.ErrGRPCPermissionDenied
	case codeAuthTooLarge:
		return status.Error(codes.ResourceExhausted, "etcdserver: "+rbac.ErrTooLarge.Error())
	}
	if list := authErrors(); f >= codeAuthFirst && int(f-codeAuthFirst) < len(list) {
		return list[f-codeAuthFirst]
	}
	return rpctypes.ErrGRPCCorrupt // or a code from a newer node
}

// encodeResponse returns a code, followed by the message on success, within MaxResponseBytes.
func encodeResponse(f errorCode, m proto.Message) []byte {
	response, _ := responder{}.respond(f, m)
	return response
}

// DecodeResponse decodes a response into m, or returns the error that etcd clients expect.
func DecodeResponse(data []byte, m proto.Message) error {
	if len(data) == 0 {
		return errMalformed
	}
	if err := codeOf(data).err(); err != nil {
		return err
	}
	return proto.Unmarshal(data[1:], m)
}
