package client_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

// A read ahead of a node's clock would force that clock to jump, so the client must know the
// cluster time before its first call.
func TestFirstReadAtAFutureTimeIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startFake(t, 1)
		for _, ahead := range []time.Duration{4 * time.Second, time.Minute, time.Hour} {
			_, err := s.open(t).Get(t.Context(), []byte("k"), client.AtTime(time.Now().Add(ahead)))
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%v ahead: %v", ahead, err)
			}
		}
	})
}

// Versions may come from other clients. The client waits for one that a fast clock could have
// issued, and immediately rejects an impossible one.
func TestFutureVersionIsRejected(t *testing.T) {
	t.Parallel()
	c := open(t, clienttest.Start(t, 1))
	now, err := c.Put(t.Context(), []byte("k"), []byte("v"))
	if err != nil {
		t.Fatal(err)
	}
	ahead := func(d time.Duration) client.Version { return now + client.Version(d.Milliseconds()<<18) }
	if _, err := c.Get(t.Context(), []byte("k"), client.AtVersion(ahead(50*time.Millisecond))); err != nil {
		t.Errorf("slightly ahead: %v", err)
	}
	for _, d := range []time.Duration{20 * time.Second, time.Hour} {
		_, err := c.Get(t.Context(), []byte("k"), client.AtVersion(ahead(d)))
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%v ahead: %v", d, err)
		}
		for _, err := range c.Watch(t.Context(), nil, nil, client.AfterVersion(ahead(d))) {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("a watch from %v ahead: %v", d, err)
			}
			break
		}
	}
}
