package keyspace

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The highest values of the limits on a client's request.
const (
	// HighestTxnOps bounds the time for which a transaction occupies a Raft worker.
	HighestTxnOps = 16_384
	// HighestRequestBytes is the most that etcd recommends. The rows must fit into one log entry.
	HighestRequestBytes = 10 << 20
)

// lowestTxnOps admits the transactions of the Lock and Election services.
const lowestTxnOps = 2

// lowestRequestBytes catches a size in MiB that was given without its unit.
const lowestRequestBytes = 16

// CheckMaxTxnOps checks the value of a flag that limits the operations of a transaction.
func CheckMaxTxnOps(flag string, n int64) error {
	if n < lowestTxnOps || n > HighestTxnOps {
		return fmt.Errorf("%s is %d; it must be between %d and %d", flag, n, lowestTxnOps,
			HighestTxnOps)
	}
	return nil
}

// CheckMaxRequestBytes checks the value of a flag that limits the size of a request.
func CheckMaxRequestBytes(flag string, n int64) error {
	if n < lowestRequestBytes || n > HighestRequestBytes {
		return fmt.Errorf("%s is %d bytes; it must be between %d bytes and %d MiB", flag, n,
			lowestRequestBytes, HighestRequestBytes>>20)
	}
	return nil
}

// TxnOps returns the lowest limit on operations that admits a transaction. As in etcd, that is the
// length of its longest list, plus the most that any nested transaction needs.
func TxnOps(r *pb.TxnRequest) int64 {
	nested := int64(0)
	for _, list := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range list {
			if t := op.GetRequestTxn(); t != nil {
				nested = max(nested, TxnOps(t))
			}
		}
	}
	return int64(max(len(r.Compare), len(r.Success), len(r.Failure))) + nested
}

// checkLimits fails a client's request if it exceeds the keyspace's own limits. Where the keyspace
// has none, the client's node has applied its own.
func (x *txn) checkLimits() {
	switch r := x.message.(type) {
	case *pb.TxnRequest:
		if limit := x.before.MaxTxnOps; limit > 0 && TxnOps(r) > limit {
			x.fail(codeTooManyOps)
		}
	case *pb.PutRequest, *pb.DeleteRangeRequest:
	default:
		return
	}
	if limit := x.before.MaxRequestBytes; limit > 0 && int64(x.size) > limit {
		x.fail(codeTooLarge)
	}
}
