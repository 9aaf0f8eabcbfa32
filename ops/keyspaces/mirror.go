package keyspaces

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

const mirrorPagesInFlight = 16

// Mirror writes rows of any keyspaces unchanged, for a standby. Each key may be added only once.
type Mirror struct {
	conn  ops.Conn
	ctx   context.Context
	group *errgroup.Group

	head, request []byte
	rows          int
}

// NewMirror returns a Mirror, on which the caller must call Finish.
func NewMirror(ctx context.Context, c ops.Conn) *Mirror {
	m := &Mirror{conn: c}
	m.group, m.ctx = errgroup.WithContext(ctx)
	m.group.SetLimit(mirrorPagesInFlight)
	return m
}

// Add writes or deletes rows of one keyspace, atomically and in the background.
func (m *Mirror) Add(together ...rows.Row) error {
	for i, row := range together {
		head, key, ok := kv.CutKeyspaceKey(row.Key)
		if !ok {
			return ErrMalformed
		}
		full := m.rows >= pageRows || len(m.request) >= pageBytes
		if !bytes.Equal(head, m.head) || full && i == 0 {
			m.send()
			m.head, m.request, m.rows = bytes.Clone(head), model.Mirror(), 0
		}
		m.rows++
		m.request = model.AppendMirrored(m.request,
			procedure.Row{Key: key, Value: row.Value, Delete: row.Deleted})
	}
	return context.Cause(m.ctx)
}

// Finish waits until all rows are written.
func (m *Mirror) Finish() error {
	m.send()
	return m.group.Wait()
}

func (m *Mirror) send() {
	if m.rows == 0 {
		return
	}
	r := &kv.Request{Verb: kv.VerbRun, Flags: kv.FlagCreate, Key: m.head, Value: m.request}
	m.group.Go(func() error {
		ctx, cancel := m.conn.Limit(m.ctx)
		defer cancel()
		_, err := Call(ctx, m.conn.Client, r, &pb.ResponseHeader{})
		return err
	})
}
