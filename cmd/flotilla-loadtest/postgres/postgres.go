// Command postgres is flotilla-loadtest with --store postgres, for the benchmark of that name in
// test/bench. It connects to the first endpoint as the user bench, and needs this table:
//
//	create table kv (k bytea primary key, v bytea not null)
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/flotilla-kv/flotilla/cmd/internal/loadcmd"
	"github.com/flotilla-kv/flotilla/loadtest"
)

func main() { loadcmd.Main(loadcmd.Driver{Name: "postgres", Open: open}) }

// maxConnections limits the pool, because each connection is a server process. Further clients wait
// for a connection.
const maxConnections = 64

const (
	upsert = "insert into kv values ($1, $2) on conflict (k) do update set v = excluded.v"
	update = "update kv set v = $2 where k = $1"
	lock   = "select v from kv where k = $1 for update"
)

// store is a client for PostgreSQL. pgx prepares each statement once per connection.
type store struct{ pool *pgxpool.Pool }

// open opens all connections before the first operation, and a spare one for the bank's audits.
func open(ctx context.Context, endpoints []string, clients int) (loadtest.Store, error) {
	config, err := pgxpool.ParseConfig("postgres://bench@" + endpoints[0] +
		"/postgres?sslmode=disable&plan_cache_mode=force_generic_plan")
	if err != nil {
		return nil, fmt.Errorf("open PostgreSQL: %w", err)
	}
	config.MaxConns = int32(min(clients, maxConnections) + 1)
	config.ShouldPing = func(context.Context, pgxpool.ShouldPingParams) bool { return false }
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, fmt.Errorf("open PostgreSQL: %w", err)
	}
	for range config.MaxConns {
		c, err := pool.Acquire(ctx)
		if err == nil {
			defer c.Release()
			_, err = c.Exec(ctx, "select v from kv where k = ''") // loads the server's caches
		}
		if err != nil {
			return nil, fmt.Errorf("open PostgreSQL: %w", err)
		}
	}
	return store{pool}, nil
}

// query calls see, unless it is nil, for each key and value of a query, and counts them.
func (s store) query(
	ctx context.Context, see func(key, value []byte), sql string, args ...any,
) (int, error) {
	rows, _ := s.pool.Query(ctx, sql, args...) // ForEachRow returns the error
	var key, value []byte
	tag, err := pgx.ForEachRow(rows, []any{&key, &value}, func() error {
		if see != nil {
			see(key, value)
		}
		return nil
	})
	return int(tag.RowsAffected()), err
}

// Get reads a key.
func (s store) Get(ctx context.Context, key []byte) (bool, error) {
	var value []byte
	err := s.pool.QueryRow(ctx, "select v from kv where k = $1", key).Scan(&value)
	if errors.Is(err, pgx.ErrNoRows) {
		return false, nil
	}
	return err == nil, err
}

// GetAll reads the keys with one statement, which has one snapshot.
func (s store) GetAll(ctx context.Context, keys [][]byte) (int, error) {
	return s.query(ctx, nil, "select k, v from kv where k = any($1)", keys)
}

// Scan reads up to limit rows.
func (s store) Scan(ctx context.Context, start []byte, limit int) (int, error) {
	return s.query(ctx, nil, "select k, v from kv where k >= $1 order by k limit $2", start, limit)
}

// Snapshot reads the span with one statement.
func (s store) Snapshot(ctx context.Context, start, end []byte, see func(key, value []byte)) error {
	_, err := s.query(ctx, see, "select k, v from kv where k >= $1 and k < $2", start, end)
	return err
}

// Put writes a key.
func (s store) Put(ctx context.Context, key, value []byte) error {
	_, err := s.pool.Exec(ctx, upsert, key, value)
	return err
}

// PutAll writes the keys with COPY, so they must be new.
func (s store) PutAll(ctx context.Context, keys, values [][]byte) error {
	row := func(i int) ([]any, error) { return []any{keys[i], values[i]}, nil }
	_, err := s.pool.CopyFrom(ctx, pgx.Identifier{"kv"}, []string{"k", "v"},
		pgx.CopyFromSlice(len(keys), row))
	return err
}

// ReadModifyWrite reads a key, then writes it.
func (s store) ReadModifyWrite(ctx context.Context, key, value []byte) (bool, error) {
	found, err := s.Get(ctx, key)
	if err != nil {
		return false, err
	}
	return found, s.Put(ctx, key, value)
}

// Transact takes two round trips. It locks the rows in key order, which rules out deadlocks. A
// missing key has no lock, so only one client may create keys. After an error, the pool closes the
// connection, which aborts the transaction.
func (s store) Transact(
	ctx context.Context, keys [][]byte, change func(values [][]byte) ([][]byte, error),
) error {
	return s.pool.AcquireFunc(ctx, func(c *pgxpool.Conn) error {
		var reads, writes pgx.Batch
		values := make([][]byte, len(keys))
		reads.Queue("begin")
		for _, key := range slices.SortedFunc(slices.Values(keys), bytes.Compare) {
			i := slices.IndexFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) })
			reads.Queue(lock, key).QueryRow(func(row pgx.Row) error {
				if err := row.Scan(&values[i]); !errors.Is(err, pgx.ErrNoRows) {
					return err
				}
				return nil
			})
		}
		if err := c.SendBatch(ctx, &reads).Close(); err != nil {
			return err
		}
		changed, err := change(values)
		if err != nil {
			return err
		}
		for i, value := range changed {
			if value != nil && values[i] != nil {
				writes.Queue(update, keys[i], value)
			} else if value != nil {
				writes.Queue(upsert, keys[i], value)
			}
		}
		writes.Queue("commit")
		return c.SendBatch(ctx, &writes).Close()
	})
}

// ErrorKind returns the SQLSTATE, if there is one.
func (store) ErrorKind(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return "sqlstate " + e.Code
	} else if errors.Is(err, context.DeadlineExceeded) {
		return "timeout"
	}
	return "unavailable"
}

// Close closes the connections.
func (s store) Close() error {
	s.pool.Close()
	return nil
}

var (
	_ loadtest.Transactor  = store{}
	_ loadtest.MultiGetter = store{}
	_ loadtest.BulkWriter  = store{}
)
