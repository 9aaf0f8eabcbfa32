package client

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/clienthook"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

//lint:allow init the hook keeps this entry point out of the public API
func init() {
	clienthook.KeepAttached = func(tx any, session uint64, key []byte, version uint64) error {
		return tx.(*Tx).keepAttached(session, key, Version(version))
	}
}

// keepAttached implements clienthook.KeepAttached. An attachment applies only while its row has the
// key's version, so the row is rewritten with the key. Both session rows enter the read set, so the
// transaction cannot undo a concurrent detachment or the end of the session.
func (tx *Tx) keepAttached(session uint64, key []byte, version Version) error {
	row := kv.AttachedKey(session, kv.UserKey(nil, key))
	attached, err := Reader{tx, true}.get(nil, row)
	if isNotFound(err) || err == nil && attached.Version != version {
		return nil
	} else if err != nil {
		return err
	}
	if _, err := (Reader{tx, true}).get(nil, kv.SessionKey(session)); isNotFound(err) {
		return &Error{Verb: "put", Key: key, Kind: ErrConflict, Detail: "the key's session has ended"}
	} else if err != nil {
		return err
	}
	tx.set(kv.Op{Key: row, Value: []byte{}}, nil)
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
