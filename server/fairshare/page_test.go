package fairshare

import (
	"testing"
	"time"
)

const wholePage = 4 << 20

// congest makes the node congested, and leaves no request waiting.
func (r *rig) congest() {
	r.saturate()
	r.Charge(busy, 1)
	r.send(r.t.Context(), busy, 0, 2)
	r.expectRound(slow, span(0, 2))
}

// expectPage starts a scan at once.
func (r *rig) expectPage(t Tenant, want int) {
	r.t.Helper()
	r.ScanArrived(t)
	if got := r.PageBytes(t, wholePage); got != want {
		r.t.Errorf("the page of %+v has %d bytes, want %d", t, got, want)
	}
}

func TestPagesGrowWithTheTimeThatATenantWasAway(t *testing.T) {
	withRig(t, func(r *rig) {
		r.congest()
		r.expectPage(quiet, congestedPageBytes)
		for _, step := range []struct {
			away time.Duration
			want int
		}{
			{time.Millisecond, congestedPageBytes},
			{32 * time.Millisecond, 1 << 20},
			{0, congestedPageBytes}, // the credit pays for one page
			{300 * time.Millisecond, wholePage},
			{0, congestedPageBytes},
		} {
			<-time.After(step.away)
			r.expectPage(quiet, step.want)
		}
	})
}

func TestABusyTenantEarnsNoLongerPages(t *testing.T) {
	const long = 100 * time.Millisecond
	for name, pass := range map[string]func(*rig){
		"while its scan runs": func(r *rig) {
			<-time.After(long)
			r.Charge(quiet, 1)
		},
		"while it waits": func(r *rig) {
			r.Charge(quiet, maxDebt)
			r.send(r.t.Context(), quiet, 0, 1)
			for range 20 {
				r.expectRound(targetRound)
			}
		},
		"after a long round": func(r *rig) {
			r.Charge(busy, minQuantum)
			r.send(r.t.Context(), busy, 0, 1)
			r.round(long)
		},
		"during a long round": func(r *rig) {
			r.Charge(busy, minQuantum)
			r.send(r.t.Context(), busy, 0, 1)
			<-time.After(long)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRig(t, func(r *rig) {
				r.congest()
				r.expectPage(quiet, congestedPageBytes)
				pass(r)
				r.expectPage(quiet, congestedPageBytes)
			})
		})
	}
}
