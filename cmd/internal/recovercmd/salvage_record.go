package recovercmd

import (
	"bytes"
	"encoding/json"
	"fmt"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// salvageRecord is the JSON form of a saved row other than a plain user key.
type salvageRecord struct {
	Kind     string `json:"kind"`
	Keyspace string `json:"keyspace,omitempty"`
	// The key and value as the client wrote them, in the _b64 fields if they are not UTF-8.
	Key      *string       `json:"key,omitempty"`
	KeyB64   *string       `json:"key_b64,omitempty"`
	Value    *string       `json:"value,omitempty"`
	ValueB64 *string       `json:"value_b64,omitempty"`
	Deleted  bool          `json:"deleted,omitempty"`
	Expires  kvfile.Expiry `json:"expires,omitzero"`
	// Unsure is set if the kept replica lacks the row and may have deleted it long ago.
	Unsure      bool   `json:"unsure,omitempty"`
	Version     uint64 `json:"version_string,string"`
	ModRevision int64  `json:"mod_revision,omitempty"`
	Lease       int64  `json:"lease,omitempty,string"`
	Session     uint64 `json:"session,omitempty,string"`
	Transaction string `json:"transaction,omitempty"`
	// RowHex is the internal key, in hex, of a row that has no user key. The value of such a row is
	// saved without decoding.
	RowHex  string          `json:"row_hex,omitempty"`
	Decoded json.RawMessage `json:"decoded,omitempty"`
}

const kindEtcdKey = "etcd_key"

// clusterSettings describes the system range rows that administrators write, by key (see package
// placement).
var clusterSettings = map[string]struct {
	kind, name, command string
	message             proto.Message
}{
	"\x10a/list":     {"access_list", "users, permissions and tokens", "access ls", &metapb.AccessList{}},
	"\x10p/rules":    {"rules", "placement rules", "placement rules get", &metapb.RuleSet{}},
	"\x10p/quotas":   {"quotas", "quotas", "usage", &metapb.QuotaSet{}},
	"\x10p/settings": {"placement_settings", "placement settings", "status", &metapb.PlacementSettings{}},
}

// newSalvageRecord converts a row to its JSON form. If the row cannot be decoded, the record holds
// its raw key and value.
func newSalvageRecord(row *adminpb.CopyRow) salvageRecord {
	key := row.GetKey()
	r := salvageRecord{
		Kind: "internal", Version: row.GetVersion(), Deleted: row.GetDeleted(), RowHex: cli.KeyHex(key),
	}
	r.setValue(row.GetValue())
	if head, _, ok := kv.CutKeyspaceKey(key); ok {
		r.describeEtcd(head, row)
	} else if id, attached, ok := kv.CutSessionKey(key); ok {
		r.Kind, r.Session = "session", id
		if user, ok := kv.StripUserKey(attached); ok {
			r.Kind = "session_key"
			r.Key, r.KeyB64 = cli.TextOrBase64(user)
		} else {
			r.Decoded = decoded(&metapb.Session{}, row.GetValue())
		}
	} else if s, ok := clusterSettings[string(key)]; ok {
		r.Kind, r.Decoded = s.kind, decoded(s.message, row.GetValue())
	}
	return r
}

func (r *salvageRecord) setValue(value []byte) {
	if !r.Deleted {
		r.Value, r.ValueB64 = cli.TextOrBase64(value)
	}
}

// describeEtcd fills in the fields for a row of an etcd keyspace.
func (r *salvageRecord) describeEtcd(head []byte, row *adminpb.CopyRow) {
	r.Kind, r.Keyspace = "etcd_metadata", cli.KeyspaceName(head)
	key, isKey := bytes.CutPrefix(row.GetKey(), keyspace.KeyRow(head, nil))
	if !isKey {
		return
	}
	if !r.Deleted {
		stored, err := keyspace.Decode(key, row.GetValue())
		if err != nil {
			return
		}
		r.ModRevision, r.Lease = stored.ModRevision, stored.Lease
		r.setValue(stored.Value)
	}
	r.Kind, r.RowHex = kindEtcdKey, ""
	r.Key, r.KeyB64 = cli.TextOrBase64(key)
}

// decoded unmarshals value into a new message of like's type and returns it as JSON. It returns nil
// if value does not parse.
func decoded(like proto.Message, value []byte) json.RawMessage {
	m := like.ProtoReflect().New().Interface()
	if len(value) == 0 || proto.Unmarshal(value, m) != nil {
		return nil
	}
	text, _ := protojson.Marshal(m) // the raw value is saved regardless
	return text
}

func newIntentRecord(i *adminpb.CopyIntent) salvageRecord {
	r := salvageRecord{
		Kind: "transaction_commit", Version: i.GetTimestamp(), Deleted: i.GetDeleted(),
		Transaction: fmt.Sprintf("%016x/%d", i.GetClient(), i.GetSequence()),
	}
	if !i.GetCommitRecord() {
		if r.Kind = "transaction_write"; i.GetAdds() {
			r.Kind = "transaction_add"
		}
		r.setValue(i.GetValue())
		r.Expires.Time = kv.ExpiryTime(i.GetExpiry())
	}
	if user, ok := kv.StripUserKey(i.GetKey()); ok {
		r.Key, r.KeyB64 = cli.TextOrBase64(user)
	} else {
		r.RowHex = cli.KeyHex(i.GetKey())
	}
	return r
}

// rollbackWarning returns a warning if discarding theirs (the removed replica's row) in favor of
// ours (the surviving row) loses a change that importing keys cannot restore. Otherwise it returns
// "". The caller prefixes the warning with the node's name.
func rollbackWarning(theirs, ours *adminpb.CopyRow) string {
	key := theirs.GetKey()
	if kv.IsKeyspaceHead(key) {
		lost, err := keyspace.DecodeHead(theirs.GetValue())
		kept, keptErr := keyspace.DecodeHead(ours.GetValue())
		if err != nil || keptErr != nil ||
			lost.Revision <= kept.Revision && theirs.GetVersion() <= ours.GetVersion() {
			return ""
		}
		return fmt.Sprintf("has etcd keyspace %q at revision %d, but the keyspace continues from revision %d: restart its clients, whose caches and watches may depend on discarded revisions",
			cli.KeyspaceName(key), lost.Revision, kept.Revision)
	}
	if s, ok := clusterSettings[string(key)]; ok && theirs.GetVersion() > ours.GetVersion() {
		return fmt.Sprintf("has newer %s, which recovery discards: review the output of flotilla %s and reapply the lost changes",
			s.name, s.command)
	}
	return ""
}
