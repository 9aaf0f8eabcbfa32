//go:build unix

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

// Worker writes two lines to the ledger per turn. The lock keeps other workers from writing between
// them.
type Worker struct {
	Name      string
	Endpoints []string
	TTL       time.Duration // how long the lock is held after the worker stops responding
	Ledger    string        // the ledger's URL
	Lock      string        // the lock's name
	Turns     int
}

// Run returns after the worker has completed all its turns. A turn is repeated if the worker loses
// the lock during it.
func (w *Worker) Run(ctx context.Context) error {
	c, err := client.Open(ctx, w.Endpoints)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	lock := recipes.NewMutex(c, []byte(w.Lock))
	for done := 0; done < w.Turns; {
		session, err := c.NewSession(ctx, w.TTL, client.WithSessionName(w.Name))
		if err != nil {
			return err
		}
		for err == nil && done < w.Turns {
			if err = w.turn(ctx, lock, session); err == nil {
				done++
			}
		}
		err = errors.Join(err, session.End(ctx))
		if err != nil && !errors.Is(err, client.ErrSessionEnded) && !errors.Is(err, ErrLate) {
			return err
		}
	}
	return nil
}

// turn writes two lines. It does not check held.Done, because it could lose the lock right after
// any check. The ledger checks the token instead, which is higher for the next holder.
func (w *Worker) turn(ctx context.Context, lock *recipes.Mutex, s *client.Session) error {
	held, err := lock.Lock(ctx, s)
	if err != nil {
		return err
	}
	for _, text := range []string{"begins", "ends"} {
		if err := w.write(ctx, Entry{Token: held.Token(), Worker: w.Name, Text: text}); err != nil {
			return errors.Join(err, held.Unlock(ctx))
		}
	}
	return held.Unlock(ctx)
}

// write sends a line to the ledger.
func (w *Worker) write(ctx context.Context, e Entry) error {
	line, err := json.Marshal(e)
	if err != nil {
		return err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, w.Ledger, bytes.NewReader(line))
	if err != nil {
		return err
	}
	answer, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	text, err := io.ReadAll(answer.Body)
	err = errors.Join(err, answer.Body.Close())
	switch {
	case err != nil:
		return err
	case answer.StatusCode == http.StatusConflict:
		return ErrLate
	case answer.StatusCode != http.StatusOK:
		return fmt.Errorf("the ledger rejected the write: %s", text)
	}
	return nil
}
