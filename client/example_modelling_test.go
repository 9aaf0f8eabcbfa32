package client_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

// The examples in this file appear in docs/guide/modelling.md.

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// Keys sort as bytes, so encode numbers with a fixed width.
func Example_keyLayout() {
	ctx, c, done := example()
	defer done()
	order := func(user string, n uint64) []byte {
		return binary.BigEndian.AppendUint64([]byte("order/"+user+"/"), n)
	}
	for _, n := range []uint64{9, 10, 256} {
		_, err := c.Put(ctx, order("ada", n), fmt.Append(nil, "order ", n))
		check(err)
	}
	for row, err := range c.ScanPrefix(ctx, []byte("order/ada/"), client.Reverse(), client.WithLimit(2)) {
		check(err)
		fmt.Printf("%s\n", row.Value)
	}
	// Output:
	// order 256
	// order 10
}

// Write a row and its index entry in one transaction, and read them from one snapshot.
func Example_secondaryIndex() {
	ctx, c, done := example()
	defer done()
	move := func(user, city string) error {
		return c.Txn(ctx, func(tx *client.Tx) error {
			old, err := tx.Get([]byte("user/" + user))
			if err == nil {
				tx.Delete([]byte("city/" + string(old.Value) + "/" + user))
			} else if !errors.Is(err, client.ErrNotFound) {
				return err
			}
			tx.Put([]byte("user/"+user), []byte(city))
			tx.Put([]byte("city/"+city+"/"+user), []byte("user/"+user))
			return nil
		})
	}
	check(errors.Join(move("ada", "London"), move("grace", "London"), move("grace", "Arlington")))
	check(c.View(ctx, func(r client.Reader) error {
		london := []byte("city/London/")
		for entry, err := range r.Scan(london, client.PrefixEnd(london)) {
			if err != nil {
				return err
			}
			row, err := r.Get(entry.Value)
			if err != nil {
				return err
			}
			fmt.Printf("%s lives in %s\n", entry.Value, row.Value)
		}
		return nil
	}))
	// Output: user/ada lives in London
}

// Number rows without making their transactions conflict.
func Example_counter() {
	ctx, c, done := example()
	defer done()
	visits, err := c.Add(ctx, []byte("visits"), 1)
	check(err)
	var id int64
	check(c.Txn(ctx, func(tx *client.Tx) (err error) {
		if id, err = tx.Sequence([]byte("last-invoice"), 1); err == nil {
			tx.Put(fmt.Appendf(nil, "invoice/%020d", id), []byte("unpaid"))
		}
		return err
	}))
	const user = "ada"
	check(c.Txn(ctx, func(tx *client.Tx) error {
		tx.Put([]byte("vote/"+user), []byte("yes"))
		tx.Add([]byte("votes"), 1)
		return nil
	}))
	votes, err := c.Get(ctx, []byte("votes"))
	check(err)
	fmt.Println(visits, id, string(votes.Value))
	// Output: 1 1 1
}

// Finish a job in the transaction that stores its result, which is then stored exactly once.
func Example_queue() {
	ctx, c, done := example()
	defer done()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	process := func(_ context.Context, body []byte) []byte { return bytes.ToUpper(body) }
	jobs := recipes.NewQueue(c, []byte("jobs/"))
	err := jobs.Put(ctx, []byte("resize"))
	check(err)
	_, err = jobs.Schedule(ctx, recipes.After(time.Hour), []byte("remind"))
	check(err)
	var position client.Position
	for _, err := range c.ScanPrefix(ctx, []byte("done/"), client.ReportPosition(&position)) {
		check(err)
	}
	go func() { // stops the worker after its first result
		for batch, err := range c.WatchPrefix(ctx, []byte("done/"), client.After(position)) {
			if check(err); len(batch.Events) > 0 {
				fmt.Printf("%s: %s\n", batch.Events[0].Key, batch.Events[0].Value)
				break
			}
		}
		stop()
	}()
	options := recipes.WorkOptions{Concurrency: 32}
	err = jobs.Work(ctx, options, func(ctx context.Context, job *recipes.Job) error {
		result := process(ctx, job.Body)
		return c.Txn(ctx, func(tx *client.Tx) error {
			tx.Put(fmt.Appendf(nil, "done/%d", job.ID), result)
			return job.FinishIn(tx)
		})
	})
	check(err)
	// Output: done/1: RESIZE
}

// Follow a log with a watch, which delivers entries in the order of their versions.
func Example_followLog() {
	ctx, c, done := example()
	defer done()
	var position client.Position
	for _, err := range c.ScanPrefix(ctx, []byte("log/"), client.ReportPosition(&position)) {
		check(err)
	}
	_, err := c.Put(ctx, []byte("log/any-unique-key"), []byte("paid"))
	check(err)
	for batch, err := range c.WatchPrefix(ctx, []byte("log/"), client.After(position)) {
		check(err)
		for _, e := range batch.Events {
			fmt.Printf("%s\n", e.Value)
		}
		position = batch.Position // store this with the effects of the batch
		if len(batch.Events) > 0 {
			break
		}
	}
	fmt.Println(position != "")
	// Output:
	// paid
	// true
}
