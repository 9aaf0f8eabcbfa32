package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// The examples in this file accompany docs/guide/client.md.

func ExampleWithCertificate() {
	ctx := context.Background()
	c, err := client.Open(ctx, []string{"10.0.0.1:7001", "10.0.0.2:7001", "10.0.0.3:7001"},
		client.WithCertificate("/etc/flotilla/certs", "billing"))
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close() //nolint:errcheck // the process is exiting
}

func ExampleWithToken() {
	ctx := context.Background()
	c, err := client.Open(ctx, []string{"10.0.0.1:7001"},
		client.WithToken(os.Getenv("BILLING_TOKEN")))
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close() //nolint:errcheck // the process is exiting
}

// Give every call a deadline, and distinguish the two ways in which a write can time out.
func Example_errors() {
	ctx, c, done := example()
	defer done()
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_, err := c.Put(ctx, []byte("user/7"), []byte("Ada"))
	switch {
	case err == nil:
		fmt.Println("written")
	case errors.Is(err, client.ErrUnknownOutcome):
		fmt.Println("may or may not be written")
	case errors.Is(err, client.ErrUnavailable):
		fmt.Println("not written; safe to retry")
	default:
		fmt.Println("rejected:", err)
	}
	// Output: written
}

// Update a key only if it has not changed since it was read.
func ExampleIfVersion() {
	ctx, c, done := example()
	defer done()
	key := []byte("config")
	if _, err := c.Put(ctx, key, []byte("old")); err != nil {
		log.Fatal(err)
	}
	r, err := c.Get(ctx, key)
	if err != nil {
		log.Fatal(err)
	}
	_, err = c.CompareAndSwap(ctx, key, nil, []byte("new"), client.IfVersion(r.Version))
	if conflict, ok := errors.AsType[*client.ConflictError](err); ok {
		fmt.Printf("changed to %s in the meantime\n", conflict.Value)
	}
	fmt.Println(err)
	// Output: <nil>
}

func ExampleAtVersion() {
	ctx, c, done := example()
	defer done()
	key := []byte("plan")
	first, err := c.Put(ctx, key, []byte("A"))
	if err != nil {
		log.Fatal(err)
	}
	if _, err := c.Put(ctx, key, []byte("B")); err != nil {
		log.Fatal(err)
	}
	r, err := c.Get(ctx, key, client.AtVersion(first))
	fmt.Printf("%s %v\n", r.Value, err)
	// Output: A <nil>
}
