package txnscript

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
)

// Run executes the steps in tx and returns the results of the get statements, with a nil
// Value for each missing key. A false condition without an else is a *client.ConflictError.
func Run(tx *client.Tx, steps []Step) ([]client.KeyValue, error) {
	t := &transaction{tx: tx}
	err := t.run(steps)
	return t.rows, err
}

// transaction is one attempt to run a script.
type transaction struct {
	tx   *client.Tx
	rows []client.KeyValue // results of gets; Value is nil for a missing key
}

func (t *transaction) run(steps []Step) error {
	for len(steps) > 0 {
		gets := 0
		for gets < len(steps) && steps[gets].verb == "get" {
			gets++
		}
		if err := t.get(steps[:gets]); err != nil {
			return err
		}
		if steps = steps[gets:]; len(steps) == 0 {
			break
		}
		switch s := &steps[0]; s.verb {
		case "put":
			t.tx.Put(s.key, s.value)
		case "delete":
			t.tx.Delete(s.key)
		default:
			if err := t.branch(s); err != nil {
				return err
			}
		}
		steps = steps[1:]
	}
	return nil
}

// get reads the keys of consecutive get statements in one batch.
func (t *transaction) get(steps []Step) error {
	keys := make([][]byte, len(steps))
	for i := range steps {
		keys[i] = steps[i].key
	}
	all, err := t.tx.GetAll(keys...)
	for i, r := range all {
		t.rows = append(t.rows, client.KeyValue{
			Key: keys[i], Value: r.Value, Version: r.Version, Expires: r.Expires,
		})
	}
	return err
}

func (t *transaction) branch(s *Step) error {
	for i := range s.conditions {
		failed, err := t.fails(&s.conditions[i])
		if failed != nil && s.hasElse {
			return t.run(s.alternative)
		}
		if failed != nil {
			return failed
		}
		if err != nil {
			return err
		}
	}
	return t.run(s.then)
}

// fails evaluates a condition and returns a ConflictError if it does not hold.
func (t *transaction) fails(c *condition) (conflict *client.ConflictError, err error) {
	r, err := t.tx.Get(c.key)
	found := err == nil
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return nil, err
	}
	holds := found
	switch c.kind {
	case "absent":
		holds = !found
	case "=":
		holds = found && bytes.Equal(r.Value, c.value)
	case "version":
		holds = found && r.Version == c.version
	}
	if holds {
		return nil, nil
	}
	is := "does not exist"
	if found {
		is = fmt.Sprintf("is at version %d", r.Version)
		if r.Version == 0 {
			is = "was written by the script itself"
		}
	}
	return &client.ConflictError{
		Verb: "transaction", Key: c.key, Found: found, Value: r.Value, Version: r.Version,
		Detail: fmt.Sprintf("the condition on line %d does not hold: the key %s; nothing was written",
			c.line, is),
	}, nil
}
