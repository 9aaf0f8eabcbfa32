package recipes_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

// connect connects to an in-memory cluster. Applications pass their nodes' addresses instead.
func connect() (context.Context, *client.Client, func()) {
	s, err := clienttest.New(1)
	if err != nil {
		log.Fatal(err)
	}
	c, err := client.Open(context.Background(), s.Endpoints())
	if err != nil {
		log.Fatal(err)
	}
	return context.Background(), c, func() {
		_ = c.Close()
		s.Close()
	}
}

// Several processes share a printer, one at a time.
func ExampleMutex() {
	ctx, c, done := connect()
	defer done()
	session, err := c.NewSession(ctx, 10*time.Second) // the lock is released 10 s after a crash
	if err != nil {
		log.Fatal(err)
	}
	printer := recipes.NewMutex(c, []byte("locks/printer"))
	var highest int64
	for _, page := range []string{"tea", "cake"} {
		held, err := printer.Lock(ctx, session)
		if err != nil {
			log.Fatal(err)
		}
		// The printer rejects any token lower than one it has seen.
		if held.Token() >= highest {
			highest = held.Token()
			fmt.Println("print", page)
		}
		// Writes to the cluster use Check instead of the token.
		err = c.Txn(ctx, func(tx *client.Tx) error {
			tx.Put([]byte("printed/"+page), nil)
			return held.Check(tx)
		})
		if err != nil {
			log.Fatal(err)
		}
		if err := held.Unlock(ctx); err != nil {
			log.Fatal(err)
		}
	}
	// Output:
	// print tea
	// print cake
}

func ExampleElection() {
	ctx, c, done := connect()
	defer done()
	session, err := c.NewSession(ctx, 10*time.Second)
	if err != nil {
		log.Fatal(err)
	}
	boss := recipes.NewElection(c, []byte("billing/boss"))
	lead, err := boss.Campaign(ctx, session, []byte("10.0.0.7:8080"))
	if err != nil {
		log.Fatal(err)
	}
	// Any client can get the current leader, or follow changes with Observe.
	leader, err := boss.Leader(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s leads\n", leader.Value)
	// Also stop acting as leader when lead.Done() is closed, since another process may take over.
	if err := lead.Resign(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: 10.0.0.7:8080 leads
}

func ExampleQueue() {
	ctx, c, done := connect()
	defer done()
	orders := recipes.NewQueue(c, []byte("orders/"))
	if err := orders.Put(ctx, []byte("tea"), []byte("cake")); err != nil {
		log.Fatal(err)
	}
	// One transaction takes the order and writes the bill. If this process dies first, another one
	// takes the order.
	err := c.Txn(ctx, func(tx *client.Tx) error {
		items, err := orders.TakeIn(tx, 1)
		if err != nil || len(items) == 0 {
			return err
		}
		tx.Put([]byte("bills/7"), items[0])
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	next, err := orders.Take(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("next: %s\n", next)
	// Output: next: cake
}

// A job that keeps failing is set aside, and can be requeued once the cause is fixed.
func ExampleQueue_Claim() {
	ctx, c, done := connect()
	defer done()
	mails := recipes.NewQueue(c, []byte("mails/"))
	if err := mails.Put(ctx, []byte("to Ada")); err != nil {
		log.Fatal(err)
	}
	for range 2 {
		job, err := mails.Claim(ctx, recipes.ClaimOptions{Timeout: time.Minute, MaxAttempts: 2})
		if err != nil {
			log.Fatal(err)
		}
		if err := job.Fail(ctx, errors.New("the mailbox is full"), 0); err != nil {
			log.Fatal(err)
		}
	}
	for job, err := range mails.DeadJobs(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s, after %d attempts: %s\n", job.Body, job.Attempts, job.Error)
		if err := mails.Requeue(ctx, job.ID); err != nil {
			log.Fatal(err)
		}
	}
	// Output: to Ada, after 2 attempts: the mailbox is full
}
