package repair

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// stage is the last completed step of a repair. The package comment describes the steps.
type stage string

const (
	stageAsked   stage = "asked"
	stageGranted stage = "granted"
	stageMoved   stage = "moved"
	stageDone    stage = "done"
)

// ErrBadRecord means that the record of the last repair exists but cannot be read.
var ErrBadRecord = errors.New("the record of the last repair is unreadable")

// Record is the content of store.RepairFile. The zero value means that there was no repair.
type Record struct {
	Stage stage `json:"stage"`
	// Members describes the damaged node, and has the addresses at which its successor joins.
	Members
	Cause string `json:"cause"`
	// Granted is the time of the last grant, and SetAside the name under which that repair keeps
	// the damaged files in store.DamagedDir.
	Granted  time.Time `json:"granted,omitzero"`
	SetAside string    `json:"set_aside,omitempty"`
	// StoreKeyID is set if the damaged store is encrypted, so that its successor is too.
	StoreKeyID string `json:"store_key_id,omitempty"`
	// Replaced lists the earlier nodes of this directory.
	Replaced []ids.NodeID `json:"replaced,omitempty"`
}

// MustJoin reports whether the node may only join the recorded cluster, and not bootstrap one.
func (r Record) MustJoin() bool { return r.Stage == stageMoved }

// Asked reports whether the driver may have granted a repair without the node's knowledge.
func (r Record) Asked() bool { return r.Stage == stageAsked }

// Load reads the record of the last repair. The error wraps ErrBadRecord.
func Load(dir store.Directory) (r Record, err error) {
	path := dir.FS.PathJoin(dir.Path, store.RepairFile)
	if _, err := dir.FS.List(dir.Path); err != nil {
		return r, nil // there is no directory, or opening the store fails with a better message
	}
	data, err := dir.ReadFile(store.RepairFile)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &r)
	}
	stages := []stage{stageAsked, stageGranted, stageMoved, stageDone}
	if err == nil && (!slices.Contains(stages, r.Stage) || r.Cluster == 0 ||
		r.Stage == stageGranted && r.SetAside != r.setAsideName()) {
		err = errors.New("invalid contents")
	}
	if err != nil {
		return Record{}, fmt.Errorf("%w: %s: %w", ErrBadRecord, path, err)
	}
	return r, nil
}

func (r Record) setAsideName() string {
	return fmt.Sprintf("%s-%v", r.Granted.UTC().Format("20060102T150405Z"), r.Node)
}

// advance durably moves the record to a stage.
func (r *Record) advance(dir store.Directory, to stage) error {
	r.Stage = to
	if err := dir.ReplaceFile(store.RepairFile, encode(r)); err != nil {
		return fmt.Errorf("record the repair in %q: %w", dir.Path, err)
	}
	return nil
}

func encode(v any) []byte {
	data, _ := json.MarshalIndent(v, "", "  ") // these types always encode
	return append(data, '\n')
}

// Resume completes the move of an interrupted repair, and returns the record. It must be called
// before the store is opened, even if self-repair is off. It changes nothing if the keys do not
// suit the damaged store.
func Resume(dir store.Directory, keys encfs.Keys) (Record, error) {
	r, err := Load(dir)
	if err == nil {
		err = r.checkKeys(dir, keys)
	}
	if err != nil || r.Stage != stageGranted {
		return r, err
	}
	lock, err := dir.Lock()
	if err != nil {
		return r, err
	}
	defer lock.Close()
	// Another process may have finished the move before the lock was free.
	if r, err = Load(dir); err != nil || r.Stage != stageGranted {
		return r, err
	}
	if id, err := dir.Identity(version.Newest); err == nil && id.StoreID != r.Store {
		return r, fmt.Errorf("data directory %q has an unfinished repair of %v, but holds another store: remove the file %s to start with that store", dir.Path, r.Node, store.RepairFile)
	}
	err = r.move(dir)
	return r, err
}

// checkKeys stands in for the store's own check, from the grant until the new store exists.
func (r Record) checkKeys(dir store.Directory, keys encfs.Keys) error {
	if r.Stage == stageGranted || r.Stage == stageMoved && !dir.HasStore() {
		return store.CheckKey(dir.Path, r.StoreKeyID, keys)
	}
	return nil
}

// move sets the damaged files aside. REQUIRES: the grant is recorded, and the directory is locked.
func (r *Record) move(dir store.Directory) error {
	if err := dir.SetAside(r.SetAside); err != nil {
		return fmt.Errorf("set the damaged files in %q aside: %w", dir.Path, err)
	}
	return r.advance(dir, stageMoved)
}

// Finish ends the repair, if there is one. Call it once the new store has joined the cluster.
func (r Record) Finish(dir store.Directory) error {
	if !r.MustJoin() {
		return nil
	}
	return r.advance(dir, stageDone)
}

// Members is the content of store.MembersFile: what a node needs to ask for a repair when its store
// is unreadable.
type Members struct {
	Cluster     uint64          `json:"cluster"`
	Node        ids.NodeID      `json:"node"`
	Store       uint64          `json:"store"`
	Incarnation ids.Incarnation `json:"incarnation"`
	Nonce       uint64          `json:"nonce"`
	Peers       []string        `json:"peers"` // addresses of the other members; nil if unknown
}

func membersOf(id store.IdentityRecord, peers []string) Members {
	return Members{id.ClusterID, id.Node, id.StoreID, id.Incarnation, id.Nonce, peers}
}

// SaveMembers writes store.MembersFile, unless it is up to date. Calls must not overlap.
func SaveMembers(dir store.Directory, id store.IdentityRecord, peers []string) error {
	data := encode(membersOf(id, append([]string{}, peers...)))
	if old, err := dir.ReadFile(store.MembersFile); err == nil && bytes.Equal(old, data) {
		return nil
	}
	return dir.ReplaceFile(store.MembersFile, data)
}

// loadMembers returns the node's identity and peers. The identity files take precedence, since a
// release without self-repair does not update store.MembersFile. The result is zero if the
// directory belongs to no cluster, or if nothing tells which.
func loadMembers(dir store.Directory, newest version.Cluster) (m Members) {
	if data, err := dir.ReadFile(store.MembersFile); err != nil || json.Unmarshal(data, &m) != nil {
		m = Members{}
	}
	id, err := dir.Identity(newest)
	if err != nil {
		if _, corrupt := store.Corrupt(err); corrupt {
			return m
		}
		return Members{}
	}
	if m.Store != id.StoreID {
		m.Peers = nil
	}
	return membersOf(id, m.Peers)
}
