package clienthook

// KeepAttached makes a *client.Tx that overwrites a user key keep the key attached to a session,
// which may belong to another client. version is the key's version in the transaction's snapshot.
// It does nothing if that version is not attached to the session.
//
//lint:allow package-var set once, when package client is initialized
var KeepAttached func(tx any, session uint64, key []byte, version uint64) error
