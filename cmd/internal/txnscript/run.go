package txnscript

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
)

// ErrRollback is the result of a script that ends with rollback.
var ErrRollback = errors.New("rolled back")

// Row is a result of a get or scan statement.
type Row struct {
	client.KeyValue
	Scanned      bool
	Hex, KeyOnly bool // how the statement prints it
}

// Missing reports whether the key does not exist.
func (r Row) Missing() bool { return !r.Scanned && r.Value == nil }

// Run executes the steps in tx. It passes each result to read, and adds the keys that it writes to
// written. A false condition without an else is a *client.ConflictError.
func Run(tx *client.Tx, steps []Step, written map[string]bool, read func(Row) error) error {
	return (&transaction{tx, written, read}).run(steps)
}

// transaction is one attempt to run a script.
type transaction struct {
	tx      *client.Tx
	written map[string]bool
	read    func(Row) error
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
		if err := t.step(&steps[0]); err != nil {
			return err
		}
		steps = steps[1:]
	}
	return nil
}

func (t *transaction) step(s *Step) error {
	switch s.verb {
	case "if":
		return t.branch(s)
	case "scan":
		return t.scan(s)
	case "rollback":
		return ErrRollback
	case "put":
		t.tx.PutWith(s.key, s.value, s.expiry...)
	case "add":
		t.tx.Add(s.key, s.delta, s.expiry...)
	case "delete":
		t.tx.Delete(s.key)
	}
	t.written[string(s.key)] = true
	return nil
}

func (t *transaction) scan(s *Step) error {
	for row, err := range t.tx.Scan(s.key, s.end, s.options...) {
		if err == nil {
			err = t.read(Row{KeyValue: row, Scanned: true, Hex: s.hex, KeyOnly: s.keysOnly})
		}
		if err != nil {
			return err
		}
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
		row := client.KeyValue{Key: keys[i], Value: r.Value, Version: r.Version, Expires: r.Expires}
		if err := t.read(Row{KeyValue: row, Hex: steps[i].hex}); err != nil {
			return err
		}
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
