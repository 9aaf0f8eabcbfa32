package loadtest

import (
	"context"
	"errors"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/flotilla-kv/flotilla/client"
)

const etcdWatch = "/etcdserverpb.Watch/Watch"

// Field numbers of etcd's watches.
const (
	responseHeader, headerRevision = 1, 3
	watchCreate                    = 1
	watchKey, watchEnd             = 1, 2
	watchPrevKV                    = 6
	watchCancelled, watchEvents    = 4, 11
	eventType, eventPair           = 1, 2
)

// PutVersion writes a key and returns its revision.
func (e *Etcd) PutVersion(ctx context.Context, key, value []byte) (v client.Version, err error) {
	response, err := e.call(ctx, etcdPut,
		appendField(appendField(nil, putKey, key), putValue, value))
	if err != nil {
		return 0, err
	}
	return revisionOf(response)
}

// Watch watches a span on its own stream.
func (e *Etcd) Watch(
	ctx context.Context, watcher int, start, end []byte,
) iter.Seq2[client.Batch, error] {
	return e.watch(ctx, watcher, watchRequest(start, end))
}

func watchRequest(start, end []byte) []byte {
	return appendField(appendField(nil, watchKey, start), watchEnd, end)
}

// watch runs the watch that an encoded WatchCreateRequest describes.
func (e *Etcd) watch(
	ctx context.Context, watcher int, create []byte,
) iter.Seq2[client.Batch, error] {
	return func(yield func(client.Batch, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		if err := e.follow(ctx, watcher, create, yield); err != nil && ctx.Err() == nil {
			yield(client.Batch{}, err)
		}
	}
}

// follow runs the watch. It returns nil when yield returns false.
func (e *Etcd) follow(
	ctx context.Context, watcher int, create []byte, yield func(client.Batch, error) bool,
) error {
	s, err := e.conns[watcher%len(e.conns)].NewStream(ctx,
		&grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, etcdWatch)
	if err != nil {
		return err
	}
	request := appendField(nil, watchCreate, create)
	if err := s.SendMsg(&request); err != nil {
		return err
	}
	for {
		var response []byte
		if err := s.RecvMsg(&response); err != nil {
			return err
		}
		b, err := batchOf(response)
		if err != nil {
			return err
		}
		if !yield(b, nil) {
			return nil
		}
	}
}

// batchOf decodes a watch response, which confirms the watch or carries events.
func batchOf(response []byte) (b client.Batch, err error) {
	if b.Version, err = revisionOf(response); err != nil {
		return b, err
	}
	err = fields(response, func(number protowire.Number, n uint64, data []byte) error {
		switch {
		case number == watchCancelled && n != 0:
			return errors.New("etcd cancelled the watch")
		case number != watchEvents:
			return nil
		}
		e := client.Event{}
		err := fields(data, func(number protowire.Number, n uint64, data []byte) error {
			switch number {
			case eventType:
				e.Deleted = n != 0
			case eventPair:
				return fields(data, func(number protowire.Number, n uint64, data []byte) error {
					switch number {
					case pairKey:
						e.Key = data
					case pairModRevision:
						e.Version = client.Version(n)
					case pairValue:
						e.Value = data
					}
					return nil
				})
			}
			return nil
		})
		b.Events = append(b.Events, e)
		// Use the event's revision. The header holds the store's latest revision, whose events may
		// only arrive in a later response.
		b.Version = e.Version
		return err
	})
	return b, err
}

// revisionOf returns the revision in a response header.
func revisionOf(response []byte) (v client.Version, err error) {
	err = fields(response, func(number protowire.Number, _ uint64, data []byte) error {
		if number != responseHeader {
			return nil
		}
		return fields(data, func(number protowire.Number, n uint64, _ []byte) error {
			if number == headerRevision {
				v = client.Version(n)
			}
			return nil
		})
	})
	return v, err
}

var _ Watchable = (*Etcd)(nil)
