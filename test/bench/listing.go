package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
)

const (
	listedRows = 1000
	// listingsPerRun is how many listings of each kind one run averages.
	listingsPerRun = 20
)

// A lister reads all rows of a prefix. It returns their number, and that of its requests.
type lister func(prefix, delimiter []byte) (rows, requests int)

// listing compares a listing of directories with that of as many plain keys. They alternate call by
// call.
func listing(b *bench) {
	s := b.newFlotilla(b.bin, "flotilla", fixedRanges()...).withMemory(b.nodeMemory())
	api := s.addPorts("--api")
	s.launch()
	listers := []lister{s.nativeLister(), b.httpLister(api[0])}
	t := b.table(fmt.Sprintf("Directories / as many keys, with values of %d bytes; %s of %d listings each, with %s.",
		b.valueSize, b.repeats(), listingsPerRun, b.interval()),
		"directories", "keys in each", "client", "ms", "ratio", "requests")
	for _, records := range slices.Compact([]int{min(10, b.records), b.records}) {
		rows := min(records, listedRows)
		tree, flat := s.loadTree(rows, records/rows)
		for i, via := range []string{viaGo, viaJSON} {
			c := comparison{series{}, series{}}
			for run := range b.runs + 1 {
				var took [2]time.Duration
				var requests [2]int
				for turn := range 2 * listingsPerRun {
					side, began := turn%2, time.Now()
					prefix := [][]byte{tree, flat}[side]
					got, sent := listers[i](prefix, [][]byte{[]byte("/"), nil}[side])
					if got != rows {
						b.Fatalf("%s: the listing of %s has %d rows instead of %d", via, prefix, got, rows)
					}
					took[side], requests[side] = took[side]+time.Since(began), requests[side]+sent
				}
				for side := 0; side < len(c) && run > 0; side++ { // the first run warms the caches
					c[side].add("ms", took[side].Seconds()*1000/listingsPerRun)
					c[side].add("requests", float64(requests[side])/listingsPerRun)
				}
			}
			t.row(count(rows), count(records/rows), via, c.medians("ms"), c.ratioWithInterval("ms"),
				c.medians("requests"))
		}
	}
}

// loadTree writes directories under one prefix, and as many plain keys under another.
func (s *store) loadTree(directories, keysInEach int) (tree, flat []byte) {
	const writers = 8
	b := s.b
	f := fixture{ctx: b.ctx, native: s.Open(), prefix: fmt.Sprintf("%dx%d/", directories, keysInEach)}
	value := make([]byte, b.valueSize)
	b.must(inParallel(directories, writers, func(directory int) error {
		return f.write(keysInEach, func(i int) client.Op {
			return client.PutOp(f.key("tree/%06d/%06d", directory, i), value)
		})
	}))
	b.must(f.write(directories, func(i int) client.Op {
		return client.PutOp(f.key("flat/%06d", i), value)
	}))
	s.awaitIdle()
	return f.key("tree/"), f.key("flat/")
}

func (s *store) nativeLister() lister {
	b, messages := s.b, &messageCounter{}
	counted := client.WithDialOptions(grpc.WithStatsHandler(messages))
	c, err := client.Open(b.ctx, s.Endpoints(), counted)
	b.must(err)
	b.Cleanup(func() { _ = c.Close() })
	return func(prefix, delimiter []byte) (rows, requests int) {
		before := messages.sent.Load()
		for _, err := range c.ScanPrefix(b.ctx, prefix, client.WithDelimiter(prefix, delimiter)) {
			b.must(err)
			rows++
		}
		return rows, int(messages.sent.Load() - before)
	}
}

func (b *bench) httpLister(address string) lister {
	web := &http.Client{Timeout: time.Minute}
	b.Cleanup(web.CloseIdleConnections)
	return func(prefix, delimiter []byte) (rows, requests int) {
		request := map[string]any{"spans": []map[string][]byte{{"prefix": prefix}}}
		if delimiter != nil {
			request["delimiter"] = delimiter
		}
		for request["cursor"] != "" {
			body, err := json.Marshal(request)
			b.must(err)
			r, err := web.Post("http://"+address+"/v1/read", "application/json", bytes.NewReader(body))
			b.must(err)
			body, err = io.ReadAll(r.Body)
			if _ = r.Body.Close(); err != nil || r.StatusCode != http.StatusOK {
				b.Fatalf("list %s: %s: %s (%v)", prefix, r.Status, body, err)
			}
			var page struct {
				Rows   []struct{ Key, Value []byte }
				Cursor string
			}
			b.must(json.Unmarshal(body, &page))
			rows, requests, request["cursor"] = rows+len(page.Rows), requests+1, page.Cursor
		}
		return rows, requests
	}
}
