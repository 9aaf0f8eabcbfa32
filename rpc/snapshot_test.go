package rpc

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// slowInstall is an admitted snapshot that holds its slot for a while.
type slowInstall struct{ running *atomic.Int32 }

func (slowInstall) Add([]byte) error { return nil }
func (slowInstall) Finish() error    { return nil }
func (s slowInstall) Abandon()       { s.running.Add(-1) }

func (s slowInstall) Deliver(done func(error)) {
	time.AfterFunc(50*time.Millisecond, func() {
		s.running.Add(-1)
		done(nil)
	})
}

func TestSendersQueueForABusyReceiver(t *testing.T) {
	t.Parallel()
	const senders, each = 3, 4
	book := newBook()
	var running atomic.Int32
	startNode(t, book, 9, nil).admit = func(*metapb.SnapshotHeader) (SnapshotSink, Admission, error) {
		if running.Add(1) > DefaultSnapshotSlots {
			return nil, nil, errors.New("no slot is free")
		}
		return slowInstall{&running}, slowInstall{&running}, nil
	}
	outcomes := make(chan error, senders*each)
	for id := range ids.NodeID(senders) {
		n := startNode(t, book, id+1, nil)
		for range each {
			n.tr.sendSource(&outgoing{
				to: 9, header: &metapb.SnapshotHeader{RangeId: 4}, source: &fakeSource{chunks: [][]byte{{1}}},
				done: func(err error) { outcomes <- err },
			})
		}
	}
	for range senders * each {
		if err := <-outcomes; err != nil {
			t.Error(err)
		}
	}
}
