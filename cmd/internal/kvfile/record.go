package kvfile

import (
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Record is the JSON form of a key and value. Data that is not valid UTF-8 goes into the _b64
// fields. Export files omit KeyHex and Version.
type Record struct {
	Key      *string        `json:"key,omitempty"`
	KeyB64   *string        `json:"key_b64,omitempty"`
	Value    *string        `json:"value,omitempty"`
	ValueB64 *string        `json:"value_b64,omitempty"`
	Version  client.Version `json:"version,omitempty,string"`
	KeyHex   *string        `json:"key_hex,omitempty"`
	Expires  Expiry         `json:"expires,omitzero"`
	IsPrefix bool           `json:"is_prefix,omitempty"` // set only by a scan with a delimiter
	Deleted  bool           `json:"deleted,omitempty"`   // set only by kv watch
	// After is the --after value that resumes a watch from this point. It is before Version if
	// more changes with the same version follow, so that resuming does not skip them.
	After client.Position `json:"after,omitempty"`
}

// NewRecord returns a record with its version and hex key. It omits a nil value.
func NewRecord(key, value []byte, version client.Version) Record {
	r := Record{Version: version, KeyHex: new(cli.KeyHex(key))}
	r.Key, r.KeyB64 = cli.TextOrBase64(key)
	if value != nil {
		r.Value, r.ValueB64 = cli.TextOrBase64(value)
	}
	return r
}
