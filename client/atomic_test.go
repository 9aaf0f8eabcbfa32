package client

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A node numbers the failed comparison only in a batch of several writes.
func TestConflictWithoutAKeyIsNotMisattributed(t *testing.T) {
	t.Parallel()
	writes := []Op{PutOp([]byte("a"), nil, IfVersion(3)), PutOp([]byte("b"), nil, IfAbsent())}
	there := kv.Response{Code: kv.CodeConflict, Found: true, Value: []byte("v"), Timestamp: 9}
	for n, want := range map[int]ConflictError{1: {Key: []byte("a"), Version: 9}, 2: {}} {
		err := atomicFailure("atomic batch", writes[:n], &there, nil)
		got, ok := errors.AsType[*ConflictError](err)
		if !ok || string(got.Key) != string(want.Key) || got.Version != want.Version {
			t.Errorf("%d writes: got %+v, want %+v", n, got, want)
		}
	}
}
