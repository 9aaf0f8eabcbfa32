package main

import (
	"errors"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

// guideShapes lists the programs of docs/guide/modelling.md. Its log is the shape "resume".
func guideShapes() []shape {
	return []shape{
		{name: "latest", operation: "reverse scan for the last of N rows", n: 10_000,
			prepare: readLatest},
		{name: "index", operation: "move a row in an index that has lost N entries, and look it up",
			n: 10_000, prepare: moveInIndex},
		{name: "counter", operation: "put and add to one counter, from N clients", n: 30,
			isConcurrent: true, prepare: vote},
		{name: "sequence", operation: "put under the next number, from N clients", n: 30,
			isConcurrent: true, prepare: numberInvoice},
		{name: "queue", operation: "put and take a job, from N clients", n: 3,
			isConcurrent: true, prepare: putAndTakeJob},
	}
}

func readLatest(f *fixture) step {
	f.putItems()
	return func(int) (int, error) {
		rows := f.native.ScanPrefix(f.ctx, f.key(""), client.Reverse(), client.WithLimit(2))
		return 1, expectFirst(rows, f.item(f.n-1))
	}
}

func moveInIndex(f *fixture) step {
	f.deleteItems()
	row, index, next := []byte("row/"+f.prefix), f.key(""), f.n
	return func(int) (int, error) {
		next++
		entry := f.item(next)
		err := f.native.Txn(f.ctx, func(tx *client.Tx) error {
			if old, err := tx.Get(row); err == nil {
				tx.Delete(old.Value)
			} else if !errors.Is(err, client.ErrNotFound) {
				return err
			}
			tx.Put(row, entry)
			tx.Put(entry, row)
			return nil
		})
		return 1, errors.Join(err, f.native.View(f.ctx, func(r client.Reader) error {
			return expectFirst(r.Scan(index, client.PrefixEnd(index)), entry)
		}))
	}
}

func vote(f *fixture) step {
	return func(user int) (int, error) {
		return 1, f.native.Txn(f.ctx, func(tx *client.Tx) error {
			tx.Put(f.item(user), []byte("yes"))
			tx.Add(f.key("votes"), 1)
			return nil
		})
	}
}

func numberInvoice(f *fixture) step {
	return func(int) (int, error) {
		return 1, f.native.Txn(f.ctx, func(tx *client.Tx) error {
			id, err := tx.Sequence(f.key("last"), 1)
			if err == nil {
				tx.Put(f.item(int(id)), []byte("unpaid"))
			}
			return err
		})
	}
}

func putAndTakeJob(f *fixture) step {
	jobs := recipes.NewQueue(f.native, f.key(""))
	return func(int) (int, error) {
		if err := jobs.Put(f.ctx, []byte("job")); err != nil {
			return 0, err
		}
		_, err := jobs.Take(f.ctx)
		return 1, err
	}
}
