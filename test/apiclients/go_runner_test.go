package apiclients

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

const sessionTTL = 15 * time.Second

// step is a step of cases.json.
type step struct {
	Op, Key, Value, Start, End, To, Interfere string
	Limit, Count, Size                        int
	Delta                                     int64
	Reverse, Session, Elect                   bool
	Holder                                    string // names a lock or leadership within its case
	During                                    []step // run within the first attempt of a check

	TTL      int64   `json:"ttl_ms"`
	Wait     int64   `json:"wait_ms"`
	KeepTTL  bool    `json:"keep_ttl"`
	IfExists *bool   `json:"if_exists"`
	IfValue  *string `json:"if_value"`
	IfMarked bool    `json:"if_marked"`
	AtMark   bool    `json:"at_mark"`
}

// runner runs one case with the Go client.
type runner struct {
	c          *client.Client
	ctx        context.Context
	prefix     string
	last, mark client.Version
	session    *client.Session
	holders    map[string]holder
}

// holder is a lock or a leadership.
type holder struct {
	check   func(*client.Tx) error
	release func(context.Context) error
}

func runInGo(t *testing.T, c *client.Client, input string) (output string) {
	for line := range strings.Lines(input) {
		var in struct {
			Prefix string
			Steps  []step
		}
		check(t, json.Unmarshal([]byte(line), &in))
		r := &runner{c: c, ctx: t.Context(), prefix: in.Prefix, holders: map[string]holder{}}
		var results []string
		for _, s := range in.Steps {
			result, err := r.run(s)
			if err != nil {
				result = codeOf(err)
			}
			results = append(results, result)
		}
		output += jsonOf(t, results)
	}
	return output
}

func codeOf(err error) string {
	for kind, code := range map[error]string{
		client.ErrNotFound: "missing", client.ErrConflict: "CONDITION_FAILED", client.ErrTooLarge: "TOO_LARGE",
		client.ErrInvalid: "INVALID_ARGUMENT", client.ErrSessionEnded: "SESSION_ENDED", client.ErrReadOnly: "READ_ONLY",
	} {
		if errors.Is(err, kind) {
			return code
		}
	}
	return err.Error()
}

func bytesOf(text string) (b []byte) {
	for _, c := range text {
		b = append(b, byte(c))
	}
	return b
}

func textOf(b []byte) string {
	var text strings.Builder
	for _, c := range b {
		text.WriteRune(rune(c))
	}
	return text.String()
}

func (r *runner) key(key string) []byte { return bytesOf(r.prefix + key) }

func (r *runner) span(s step) (start, end []byte) {
	if s.End == "" {
		return r.key(s.Start), client.PrefixEnd(r.key(""))
	}
	return r.key(s.Start), r.key(s.End)
}

func (r *runner) pair(key, value []byte) string {
	return textOf(key[len(r.prefix):]) + "=" + textOf(value)
}

func (r *runner) pairs(rows iter.Seq2[client.KeyValue, error]) (all []string, _ error) {
	for row, err := range rows {
		if err != nil {
			return nil, err
		}
		all = append(all, r.pair(row.Key, row.Value))
	}
	return all, nil
}

func (r *runner) run(s step) (result string, err error) {
	start, end := r.span(s)
	switch s.Op {
	case "put", "delete":
		err = r.write(s)
	case "add":
		err = r.c.Txn(r.ctx, func(tx *client.Tx) error { tx.Add(r.key(s.Key), s.Delta); return nil })
	case "increment":
		sum, err := r.c.Add(r.ctx, r.key(s.Key), s.Delta)
		return fmt.Sprint(sum), err
	case "fill":
		err = r.c.Txn(r.ctx, func(tx *client.Tx) error {
			for i := range s.Count {
				tx.Put(r.key(fmt.Sprint("az"[i%2:i%2+1], i)), make([]byte, s.Size))
			}
			return nil
		})
	case "mark":
		r.mark = r.last
	case "start_session":
		r.session, err = r.c.NewSession(r.ctx, sessionTTL)
	case "end_session":
		err = r.session.End(r.ctx)
	case "get":
		got, err := r.c.Get(r.ctx, r.key(s.Key),
			map[bool][]client.GetOption{true: {client.AtVersion(r.mark)}}[s.AtMark]...)
		return "=" + textOf(got.Value) + map[bool]string{false: " expires"}[got.Expires.IsZero()], err
	case "scan", "count":
		opts := []client.ScanOption{client.WithLimit(s.Limit)}
		if s.Reverse {
			opts = append(opts, client.Reverse())
		}
		all, err := r.pairs(r.c.Scan(r.ctx, start, end, opts...))
		return map[string]string{"scan": strings.Join(all, " "), "count": fmt.Sprint(len(all))}[s.Op], err
	case "delete_range":
		n, err := r.c.DeleteRange(r.ctx, start, end)
		return fmt.Sprint(n), err
	case "copy":
		return r.copy(s)
	case "watch":
		return r.watch(s)
	case "exceed_quota":
		for err == nil {
			_, err = r.c.Put(r.ctx, r.key(s.Key), nil)
			waitFor(r.ctx.Done(), 50*time.Millisecond)
		}
	case "lock":
		return r.lock(s)
	case "unlock":
		err = r.holders[s.Holder].release(r.ctx)
	case "check":
		return r.check(s)
	default:
		err = errors.New("unknown step")
	}
	return "ok", err
}

func (r *runner) write(s step) (err error) {
	if s.Session {
		_, err = r.session.Put(r.ctx, r.key(s.Key), bytesOf(s.Value))
		return err
	}
	var opts []client.CompareOption
	switch {
	case s.TTL != 0:
		opts = append(opts, client.TTL(time.Duration(s.TTL)*time.Millisecond))
	case s.KeepTTL:
		opts = append(opts, client.KeepTTL())
	case s.IfExists != nil:
		opts = append(opts,
			map[bool]client.CompareOption{true: client.IfExists(), false: client.IfAbsent()}[*s.IfExists])
	case s.IfValue != nil:
		opts = append(opts, client.IfValue(bytesOf(*s.IfValue)))
	case s.IfMarked:
		opts = append(opts, client.IfVersion(r.mark))
	}
	op := client.PutOp(r.key(s.Key), bytesOf(s.Value), opts...)
	if s.Op == "delete" {
		op = client.DeleteOp(r.key(s.Key), opts...)
	}
	done := r.c.Batch(r.ctx, []client.Op{op})[0]
	r.last = max(r.last, done.Version)
	return done.Err
}

// copy stores a key or a span under another key. Another write interferes with the first attempt.
func (r *runner) copy(s step) (string, error) {
	attempts := 0
	err := r.c.Txn(r.ctx, func(tx *client.Tx) error {
		var value []byte
		if s.Key != "" {
			got, err := tx.GetAll(r.key(s.Key))
			if err != nil {
				return err
			}
			value = got[0].Value
		} else if all, err := r.pairs(tx.Scan(r.span(s))); err != nil {
			return err
		} else {
			value = bytesOf(strings.Join(all, " "))
		}
		tx.Put(r.key(s.To), value)
		if attempts++; attempts == 1 {
			return r.write(step{Key: s.Interfere, Value: "interfered"})
		}
		return nil
	})
	return fmt.Sprint(attempts, " attempts"), err
}

func (r *runner) watch(s step) (string, error) {
	var all []string
	start, end := r.span(s)
	for batch, err := range r.c.Watch(r.ctx, start, end, client.AfterVersion(r.mark)) {
		for _, e := range batch.Events {
			if all = append(all, r.pair(e.Key, e.Value)); e.Deleted {
				all[len(all)-1] = textOf(e.Key[len(r.prefix):]) + " deleted"
			}
		}
		if err != nil || len(all) >= s.Count {
			return strings.Join(all, " "), err
		}
	}
	return "", nil
}

func waitFor(done <-chan struct{}, limit time.Duration) bool {
	select {
	case <-done:
		return true
	case <-time.After(limit):
		return false
	}
}

func (r *runner) lock(s step) (_ string, err error) {
	session := r.session
	if !s.Session {
		if session, err = r.c.NewSession(r.ctx, sessionTTL); err != nil {
			return "", err
		}
	}
	if s.Elect {
		lead, err := recipes.NewElection(r.c, r.key(s.Key)).Campaign(r.ctx, session, nil)
		if err == nil {
			r.holders[s.Holder] = holder{lead.Check, lead.Resign}
		}
		return "ok", err
	}
	ctx, cancel := context.WithTimeout(r.ctx, cmp.Or(time.Duration(s.Wait)*time.Millisecond, time.Minute))
	defer cancel()
	held, err := recipes.NewMutex(r.c, r.key(s.Key)).Lock(ctx, session)
	if err == nil {
		r.holders[s.Holder] = holder{held.Check, held.Unlock}
	} else if ctx.Err() != nil {
		return "LOCK_BUSY", session.End(r.ctx)
	}
	return "ok", err
}

// check writes under a lock.
func (r *runner) check(s step) (string, error) {
	attempts := 0
	err := r.c.Txn(r.ctx, func(tx *client.Tx) error {
		if err := r.holders[s.Holder].check(tx); err != nil {
			return err
		}
		tx.Put(r.key("z"), nil)
		if attempts++; attempts == 1 {
			for _, inner := range s.During {
				if _, err := r.run(inner); err != nil {
					return err
				}
			}
		}
		return nil
	})
	return fmt.Sprint(attempts, " attempts"), err
}
