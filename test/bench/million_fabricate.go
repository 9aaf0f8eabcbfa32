package main

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	engine "github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Splits create about a thousand ranges a second, so a million are written into the stores instead.
const (
	firstUserRange = ids.RangeID(2)
	// firstFabricated is far above the IDs that the driver allocates during a run.
	firstFabricated     = 1 << 29
	fabricatedIndex     = 10
	fabricatedTerm      = 5
	fabricatedPerCommit = 1000
)

// fabrication describes dormant ranges that each start with their only key.
type fabrication struct {
	keys    [][]byte // user keys, in order
	value   []byte
	version hlc.Timestamp
}

func newFabrication(keys [][]byte, valueSize int) *fabrication {
	return &fabrication{
		keys: keys, value: make([]byte, valueSize), version: hlc.New(time.Now().UnixMilli(), 0),
	}
}

// write splits the empty first user range of a stopped node's store.
func (f *fabrication) write(dir string) (err error) {
	errorsOnly := slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})
	s, err := engine.Open(engine.Options{Dir: dir, Logger: slog.New(errorsOnly)})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	parent, err := s.State().Replica(firstUserRange)
	if err != nil || parent == nil || parent.Applied.GetStats().GetVersions() != 0 {
		return errors.Join(err, fmt.Errorf("%s has no empty replica of %v", dir, firstUserRange))
	}
	parent.Descriptor.Generation++
	left := proto.CloneOf(parent.Descriptor)
	left.End = kv.UserKey(nil, f.keys[0])
	b := s.NewBatch()
	defer b.Close()
	err = errors.Join(s.State().PutDescriptor(b, firstUserRange, parent.Replica, left),
		s.State().PutMark(b, firstUserRange, ""))
	for i := 0; i < len(f.keys) && err == nil; i++ {
		if err = f.stage(s, b, parent, i); err == nil && i%fabricatedPerCommit == 0 {
			err = s.CommitNoSync(b)
			b.Reset()
		}
	}
	if err != nil {
		return err
	}
	return errors.Join(s.CommitNoSync(b), s.Flush(), s.Compact(), s.Sync())
}

func (f *fabrication) stage(
	s *engine.Store, b *engine.Batch, parent *engine.ReplicaState, i int,
) error {
	id, d := ids.RangeID(firstFabricated+i), proto.CloneOf(parent.Descriptor)
	d.RangeId, d.Start, d.StickyUntil = uint64(id), kv.UserKey(nil, f.keys[i]), math.MaxInt64
	if i+1 < len(f.keys) {
		d.End = kv.UserKey(nil, f.keys[i+1])
	}
	version := mvcc.Version{Timestamp: f.version, Value: f.value}
	data, _, err := mvcc.Put(b.Pebble(), d.Start, version, mvcc.Newest{})
	applied := &metapb.AppliedState{
		Index: fabricatedIndex, Term: fabricatedTerm, Conf: parent.Applied.GetConf(),
		Stats: data.Stats.Proto(), Fingerprint: data.Fingerprint,
		GcThreshold: parent.Applied.GetGcThreshold(), Closed: uint64(f.version),
	}
	mark := dormant.Contents{
		Header: dormant.Header{
			Term: fabricatedTerm, Index: fabricatedIndex, Newest: f.version,
			Leader: ids.NodeID(d.Replicas[i%len(d.Replicas)].GetNodeId()),
		},
		Descriptor: d, Stats: applied.Stats, Threshold: hlc.Timestamp(applied.GcThreshold),
	}
	return errors.Join(err,
		s.Log().InitialGroup(b, id, fabricatedIndex, fabricatedTerm),
		s.State().PutDescriptor(b, id, parent.Replica, d), s.State().PutApplied(b, id, applied),
		s.State().PutMark(b, id, string(mark.Encode())))
}
