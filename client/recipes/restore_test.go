package recipes_test

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// passTime waits until the cluster's clock has advanced by a few milliseconds.
func (p *process) passTime() {
	p.t.Helper()
	key := []byte("clock")
	v, err := p.Client.Put(p.t.Context(), key, nil)
	must(p.t, err)
	_, err = p.Get(p.t.Context(), key, client.AtVersion(v+5<<hlc.LogicalBits))
	must(p.t, err)
}

func TestTicketsDoNotRepeatAfterARestore(t *testing.T) {
	t.Parallel()
	p := start(t, clienttest.Start(t, 1))
	election := recipes.NewElection(p.Client, []byte("boss"))
	for name, draw := range map[string]func() int64{
		printer: func() int64 {
			held := p.take()
			must(t, held.Unlock(t.Context()))
			return held.Token()
		},
		"boss": func() int64 {
			lead, err := election.Campaign(t.Context(), p.Session, nil)
			must(t, err)
			must(t, lead.Resign(t.Context()))
			return lead.Term()
		},
	} {
		key := []byte(name + "/line")
		_, err := p.Client.Put(t.Context(), key, []byte("1 1")) // a key that outlives the holder
		must(t, err)
		draw()
		saved, err := p.Get(t.Context(), key)
		must(t, err)
		last := draw()
		for range 2 {
			p.passTime()
			p.overwrite(string(key), saved.Value)
			next := draw()
			if next <= last {
				t.Errorf("%s: ticket %d came after %d", name, next, last)
			}
			last = next
		}
	}
}

// A released client increments the last ticket, and its observers read only tickets below 1e13.
func TestTicketsSuitReleasedClients(t *testing.T) {
	t.Parallel()
	p := start(t, clienttest.Start(t, 1))
	p.passTime()
	lead, err := recipes.NewElection(p.Client, []byte("boss")).Campaign(t.Context(), p.Session, nil)
	must(t, err)
	r, err := p.Get(t.Context(), []byte("boss/line"))
	must(t, err)
	if want := fmt.Sprint(lead.Term(), lead.Term()); string(r.Value) != want {
		t.Errorf("the ticket key holds %q, want %q", r.Value, want)
	}
	if now := r.Version.Time().UnixMilli(); lead.Term() > now {
		t.Errorf("term %d is ahead of the cluster's %d milliseconds", lead.Term(), now)
	}
}
