package client

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// PutAttached is like Tx.Put, but keeps the key attached to a session, which may belong to another
// client. version is the key's version in the transaction's snapshot. It is a plain put if that
// version is not attached to the session.
//
// An attachment applies only while its row has the key's version, so the row is rewritten with the
// key. Both session rows enter the read set, so the transaction cannot undo a concurrent detachment
// or the end of the session.
func (internalFuncs) PutAttached(tx *Tx, id SessionID, key, value []byte, version Version) error {
	tx.Put(key, value)
	k := kv.UserKey(nil, key)
	row := kv.AttachedKey(uint64(id), k)
	attached, err := tx.reader().get(nil, row)
	if isNotFound(err) || err == nil && attached.Version != version {
		return nil
	} else if err != nil {
		return err
	}
	if _, err := tx.reader().get(nil, kv.SessionKey(uint64(id))); isNotFound(err) {
		return &Error{Verb: "put", Key: key, Kind: ErrConflict, Detail: "the key's session has ended"}
	} else if err != nil {
		return err
	}
	tx.set(kv.Op{Key: row, Value: []byte{}}, nil)
	tx.set(kv.Op{Key: k, Value: tx.own(value), Marks: rows.MarkSession}, nil)
	return nil
}

// describeProcess identifies this process in a session's row, so that an operator can find the
// holder of a lock. It omits the arguments, which may contain secrets.
func describeProcess() string {
	binary, _ := os.Executable() // the other parts are still useful
	host, _ := os.Hostname()
	text := fmt.Sprintf("%.64s (PID %d on %.64s)", filepath.Base(binary), os.Getpid(), host)
	return strings.ToValidUTF8(text, "?")
}
