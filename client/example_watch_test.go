package client_test

import (
	"context"
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

// An application that saves batch.Position can resume where it stopped.
func ExampleClient_Watch() {
	s, err := clienttest.New(3)
	if err != nil {
		panic(err)
	}
	defer s.Close()
	ctx := context.Background()
	c, err := client.Open(ctx, s.Endpoints())
	if err != nil {
		panic(err)
	}
	defer c.Close() //nolint:errcheck // nothing is kept

	_, _ = c.Put(ctx, []byte("user/7"), []byte("Ada"))
	var position client.Position
	for row, err := range c.ScanPrefix(ctx, []byte("user/"), client.ReportPosition(&position)) {
		if err != nil {
			panic(err)
		}
		fmt.Printf("%s %q\n", row.Key, row.Value)
	}
	_, _ = c.Put(ctx, []byte("user/7"), []byte("Grace"))
	_, _ = c.Delete(ctx, []byte("user/7"))

	for batch, err := range c.Watch(ctx, []byte("user/"), []byte("user0"), client.After(position)) {
		if err != nil {
			panic(err)
		}
		for _, e := range batch.Events {
			fmt.Printf("%s %q deleted: %v\n", e.Key, e.Value, e.Deleted)
			if e.Deleted {
				return
			}
		}
	}
	// Output:
	// user/7 "Ada"
	// user/7 "Grace" deleted: false
	// user/7 "" deleted: true
}

// To mirror a span, read it at the version of the watch's first batch.
func ExampleClient_Watch_copy() {
	s, err := clienttest.New(3)
	if err != nil {
		panic(err)
	}
	defer s.Close()
	ctx := context.Background()
	c, err := client.Open(ctx, s.Endpoints())
	if err != nil {
		panic(err)
	}
	defer c.Close() //nolint:errcheck // nothing is kept
	_, _ = c.Put(ctx, []byte("job/1"), []byte("done"))

	var copied map[string]string
	for batch, err := range c.Watch(ctx, []byte("job/"), []byte("job0")) {
		if err != nil {
			panic(err)
		}
		if copied == nil {
			copied = map[string]string{}
			at := client.AtVersion(batch.Version)
			for kv, err := range c.Scan(ctx, []byte("job/"), []byte("job0"), at) {
				if err != nil {
					panic(err)
				}
				copied[string(kv.Key)] = string(kv.Value)
			}
			_, _ = c.Put(ctx, []byte("job/2"), []byte("new"))
		}
		for _, e := range batch.Events {
			copied[string(e.Key)] = string(e.Value)
		}
		if len(copied) == 2 {
			break
		}
	}
	fmt.Println(copied)
	// Output:
	// map[job/1:done job/2:new]
}
