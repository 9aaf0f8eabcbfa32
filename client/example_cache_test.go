package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

type Cache struct {
	c          *client.Client
	start, end []byte
	progress   *client.Progress // from c.NewProgress()
	mu         sync.RWMutex
	rows       map[string]string
}

// Run keeps the cache up to date until ctx ends.
func (m *Cache) Run(ctx context.Context) error {
	for {
		if err := m.follow(ctx); !errors.Is(err, client.ErrTooOld) {
			return err
		}
	}
}

func (m *Cache) follow(ctx context.Context) error {
	rows := map[string]string{}
	var at client.Position
	for row, err := range m.c.Scan(ctx, m.start, m.end, client.ReportPosition(&at)) {
		if err != nil {
			return err
		}
		rows[string(row.Key)] = string(row.Value)
	}
	watch := m.c.Watch(ctx, m.start, m.end, client.After(at), client.WithProgress(m.progress))
	for batch, err := range watch {
		if err != nil {
			return err
		}
		m.mu.Lock()
		for _, e := range batch.Events {
			if e.Deleted {
				delete(rows, string(e.Key))
			} else {
				rows[string(e.Key)] = string(e.Value)
			}
		}
		m.rows = rows
		m.mu.Unlock()
	}
	return nil
}

// Confirm returns once the cache has every write that was acknowledged before the call.
func (m *Cache) Confirm(ctx context.Context) error {
	now, err := m.c.CurrentVersion(ctx, m.start, m.end)
	if err != nil {
		return err
	}
	return m.progress.Wait(ctx, now)
}

func (m *Cache) Get(key string) (value string, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	value, ok = m.rows[key]
	return value, ok
}

// A cache of a span, which starts over when it has fallen behind. Confirm makes it current.
func ExampleProgress() {
	s, err := clienttest.New(3)
	if err != nil {
		panic(err)
	}
	defer s.Close()
	ctx, cancel := context.WithCancel(context.Background())
	c, err := client.Open(ctx, s.Endpoints())
	if err != nil {
		panic(err)
	}
	defer c.Close() //nolint:errcheck // nothing is kept
	_, _ = c.Put(ctx, []byte("user/7"), []byte("Ada"))

	cache := &Cache{c: c, start: []byte("user/"), end: []byte("user0"), progress: c.NewProgress()}
	ended := make(chan error)
	go func() { ended <- cache.Run(ctx) }()
	show := func() {
		if err := cache.Confirm(ctx); err != nil {
			panic(err)
		}
		fmt.Println(cache.Get("user/7"))
	}
	show()
	_, _ = c.Put(ctx, []byte("user/7"), []byte("Grace"))
	show()
	s.ExpirePositions() // the watch ends with ErrTooOld
	_, _ = c.Put(ctx, []byte("user/7"), []byte("Edsger"))
	show()
	cancel()
	fmt.Println(errors.Is(<-ended, context.Canceled))
	// Output:
	// Ada true
	// Grace true
	// Edsger true
	// true
}
