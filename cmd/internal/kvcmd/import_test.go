package kvcmd

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestALongImportSuggestsBulkOnceIfItIsUsable(t *testing.T) {
	t.Parallel()
	c, err := client.Open(t.Context(), clienttest.Start(t, 1).Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for name, test := range map[string]struct {
		records, checks, notes int
		refusal                error
	}{
		"short":  {records: 9},
		"long":   {records: 30, checks: 1, notes: 1},
		"denied": {records: 30, checks: 1, refusal: client.ErrDenied},
	} {
		var stdout, stderr strings.Builder
		checks := 0
		im := newImporter(&cli.App{Stdout: &stdout, Stderr: &stderr, Timeout: time.Minute})
		im.window, im.status, im.suggestAt = 2, cli.NewProgress(&stderr), 10
		im.checkBulk = func(context.Context, *client.Client, time.Duration) error {
			checks++
			return test.refusal
		}
		if err := im.open(t.Context(), strings.NewReader(strings.Repeat("k\tv\n", test.records))); err != nil {
			t.Fatal(err)
		}
		err := im.run(t.Context(), c)
		if err != nil || stdout.Len() > 0 || im.mu.records != int64(test.records) ||
			checks != test.checks || strings.Count(stderr.String(), "--bulk") != test.notes {
			t.Errorf("%s: error %v, %d checks, stdout %q, stderr %q", name, err, checks, &stdout, &stderr)
		}
	}
}
