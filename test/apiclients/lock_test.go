package apiclients

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// Each holder appends two lines to one file, whose order is thus the order in real time.
func TestAllClientsShareALockUnderFaults(t *testing.T) {
	need(t, *python+*typescript)
	t.Parallel()
	c, apis := startThree(t, "lock/line/")
	dir := t.TempDir()
	log, stop := filepath.Join(dir, "log"), filepath.Join(dir, "stop")
	out, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	check(t, err)
	defer out.Close()
	processes := []*testcluster.Node{startProcess(t, nil, "sh", "-c", `
		until [ -e "$3" ]; do "$0" lock lock --endpoints "$1" --ttl 30s --timeout 30s -- sh -c '
			echo enter cli $FLOTILLA_LOCK_TOKEN; sleep 0.02; echo leave cli $FLOTILLA_LOCK_TOKEN' >>"$2" || exit
		done`, c.Binary("flotilla"), strings.Join(c.Endpoints(), ","), log, stop)}
	kinds, args := []string{"go", "cli"}, []string{strings.Join(apis, ","), log, stop}
	for _, kind := range []string{"blocking", "asyncio"} {
		if *python != "" {
			kinds, processes = append(kinds, kind), append(processes, startProcess(t, nil, *python,
				append([]string{"-EB", *source + "/python/tests/contender.py", kind}, args...)...))
		}
	}
	if *typescript != "" {
		kinds, processes = append(kinds, "typescript"), append(processes,
			startProcess(t, nil, *jsRuntime, runtimeArgs("test/programs/contender.mjs", args...)...))
	}
	db := c.Open()
	session, err := db.NewSession(t.Context(), 30*time.Second)
	check(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	var contender sync.WaitGroup
	defer contender.Wait()
	defer cancel()
	contender.Go(func() {
		for mutex := recipes.NewMutex(db, []byte("lock")); ctx.Err() == nil; {
			held, err := mutex.Lock(ctx, session)
			if err == nil {
				fmt.Fprintln(out, "enter go", held.Token())
				err = db.Txn(ctx, held.Check)
				fmt.Fprintln(out, "leave go", held.Token())
				err = errors.Join(err, held.Unlock(ctx))
			}
			if err != nil && ctx.Err() == nil {
				t.Error(err)
				return
			}
		}
	})
	read := func() string {
		data, err := os.ReadFile(log)
		check(t, err)
		return string(data)
	}
	breakEachNode(c, func() {
		from := len(read())
		for _, kind := range kinds {
			wait.For(t, kind+" to hold the lock",
				func() bool { return strings.Count(read()[from:], "leave "+kind) > 1 })
		}
	})
	check(t, os.WriteFile(stop, nil, 0o600))
	for _, p := range processes {
		check(t, p.Cmd.Wait())
	}
	cancel()
	contender.Wait()

	last := int64(0)
	for pair := range slices.Chunk(strings.Split(strings.TrimSpace(read()), "\n"), 2) {
		var kind string
		var token int64
		_, err := fmt.Sscanf(pair[0], "enter %s %d", &kind, &token)
		if err != nil || token <= last || pair[1] != fmt.Sprint("leave ", kind, " ", token) {
			t.Fatalf("after the token %d came %q", last, pair)
		}
		last = token
	}
}
