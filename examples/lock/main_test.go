//go:build unix

package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// TestMain lets the test binary act as a worker process.
func TestMain(m *testing.M) {
	if os.Getenv(workerVariable) != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

func TestAWorkerThatWakesUpTooLateIsRefused(t *testing.T) {
	t.Parallel()
	const workers, turns = 3, 2
	s := clienttest.Start(t, 3)
	path := filepath.Join(t.TempDir(), "ledger")
	ledger := openLedger(t, path)
	var out strings.Builder
	told := &demo{ledger: ledger, out: &out}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout) // also kills the processes
	defer cancel()
	c, err := client.Open(ctx, s.Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close() }()
	// The test ends sessions itself, because with a short TTL a stalled machine would end others too.
	told.onFreeze = func(name string) {
		for session, err := range c.Sessions(ctx) {
			if err == nil && session.Name == name {
				_, err = c.EndSession(ctx, session.ID)
			}
			if err != nil {
				t.Error(err)
			}
		}
	}
	err = told.run(ctx, Worker{
		Endpoints: s.Endpoints(), TTL: time.Hour, Turns: turns,
	}, workers)
	if err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	if told.late != 1 {
		t.Errorf("%d lines were late, want 1:\n%s", told.late, &out)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	// Expect two lines per turn, plus the first line of the interrupted turn.
	if got := strings.Count(string(data), "\n"); got != 2*workers*turns+1 {
		t.Errorf("the ledger has %d lines:\n%s", got, data)
	}
	if got := strings.Count(string(data), "begins"); got != workers*turns+1 {
		t.Errorf("%d turns began:\n%s", got, data)
	}
}

func TestALedgerRemembersTheHighestToken(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "ledger")
	torn := `{"token":7,"worker":"a","text":"begins"}` + "\n" + `{"token":9,"worker":"b","te`
	if err := os.WriteFile(path, []byte(torn), 0o600); err != nil {
		t.Fatal(err)
	}
	for token, want := range map[int64]error{6: ErrLate, 7: nil} {
		if err := openLedger(t, path).Write(Entry{Token: token}); !errors.Is(err, want) {
			t.Errorf("token %d: %v, want %v", token, err, want)
		}
	}
	if err := os.WriteFile(path, []byte("a letter\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := OpenLedger(path); err == nil {
		t.Error("a file that is not a ledger was opened")
	}
}

func openLedger(t *testing.T, path string) *Ledger {
	t.Helper()
	l, err := OpenLedger(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}
