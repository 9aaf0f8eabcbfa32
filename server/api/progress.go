package api

import (
	"errors"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A caller cannot send anything on its watch's stream, and its next call may reach another node. So
// Progress follows the same span with a watch of its own, and reports only where the last change
// is. The caller's watch delivers that change without delay, as it does all changes, and need not
// be told anything.

var errReached = errors.New("the watch has reached the requested version")

func (c *call) progress(r *apipb.ProgressRequest) (*apipb.ProgressResponse, error) {
	if r.After == 0 {
		return nil, invalidf("after is missing: give the last version that the watch has returned")
	}
	c.claim.EndExecution()
	w, err := c.admitWatch(&apipb.WatchRequest{Span: r.Span, After: r.After})
	if err != nil {
		return nil, err
	}
	defer w.close()
	until := client.Version(r.Until)
	if until == 0 {
		start, end := boundsOf(r.Span)
		until, err = c.s.client.CurrentVersion(w.ctx, start, end)
	} else {
		err = c.checkVersion("until", r.Until)
	}
	if err == nil {
		w.progress = c.s.client.NewProgress()
		err = w.progress.Request(w.ctx, until)
	}
	if err != nil {
		return nil, err
	}
	out := &apipb.ProgressResponse{}
	err = w.run(func(b client.Batch) error {
		if out.Version = uint64(b.Version); len(b.Events) > 0 {
			out.LastChange = uint64(b.Events[len(b.Events)-1].Version)
		}
		if b.Version >= until {
			return errReached
		}
		return nil
	})
	if !errors.Is(err, errReached) {
		return nil, err
	}
	return out, nil
}
