package client_test

import (
	"context"
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

func ExampleClient_ScanPrefix() {
	s, err := clienttest.New(1)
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

	for _, key := range []string{"user", "user/1", "user/2", "user0"} {
		_, _ = c.Put(ctx, []byte(key), nil)
	}
	for row, err := range c.ScanPrefix(ctx, []byte("user/")) {
		if err != nil {
			panic(err)
		}
		fmt.Printf("%s\n", row.Key)
	}
	// Output:
	// user/1
	// user/2
}

func ExamplePrefixEnd() {
	for _, prefix := range []string{"user/", "a\xff", "\xff\xff", ""} {
		fmt.Printf("%q %q\n", prefix, client.PrefixEnd([]byte(prefix)))
	}
	// Output:
	// "user/" "user0"
	// "a\xff" "b"
	// "\xff\xff" ""
	// "" ""
}

func ExampleClient_WatchKey() {
	s, err := clienttest.New(1)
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

	version, _ := c.Put(ctx, []byte("config"), []byte("1"))
	_, _ = c.Put(ctx, []byte("config/other"), []byte("not reported"))
	_, _ = c.Put(ctx, []byte("config"), []byte("2"))

	for batch, err := range c.WatchKey(ctx, []byte("config"), client.AfterVersion(version)) {
		if err != nil {
			panic(err)
		}
		if len(batch.Events) > 0 {
			fmt.Printf("%s = %s\n", batch.Events[0].Key, batch.Events[0].Value)
			return
		}
	}
	// Output: config = 2
}
