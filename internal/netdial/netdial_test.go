package netdial

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func ips(last ...byte) (all []netip.Addr) {
	for _, b := range last {
		all = append(all, netip.AddrFrom4([4]byte{127, 0, 0, b}))
	}
	return all
}

func TestShortAttemptsSurviveSlowAndFailingDNS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r resolver
		for _, step := range []struct {
			name         string
			delay        time.Duration
			answer, want []netip.Addr
			err          error
		}{
			{name: "the first lookup is slow", delay: 5 * time.Second, answer: ips(1)},
			{name: "its answer is used later", delay: 5 * time.Second, answer: ips(2), want: ips(1)},
			{name: "a move is noticed", delay: 5 * time.Second, answer: ips(2), want: ips(2)},
			{name: "fast DNS is not cached", answer: ips(3), want: ips(3)},
			{name: "the server fails", err: &net.DNSError{IsTemporary: true}, want: ips(3)},
			{name: "the name is gone", err: &net.DNSError{IsNotFound: true}},
		} {
			r.query = func(ctx context.Context, _ string) ([]netip.Addr, error) {
				<-time.After(step.delay)
				if ctx.Err() != nil {
					return nil, ctx.Err()
				}
				return step.answer, step.err
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			got, err := r.resolve(ctx, "db")
			if !slices.Equal(got, step.want) || (err == nil) != (got != nil && ctx.Err() == nil) {
				t.Errorf("%s: got %v, %v; want %v in time", step.name, got, err, step.want)
			}
			cancel()
			if slow := r.slow("db"); slow != (step.delay > 0) {
				t.Errorf("%s: slow is %v", step.name, slow)
			}
			<-r.latest["db"].done
		}
	})
}

func TestASilentAddressDoesNotHideTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		want, _ := net.Pipe()
		dial := func(ctx context.Context, ip netip.Addr) (net.Conn, error) {
			switch ip.As4()[3] {
			case 1:
				<-ctx.Done()
			case 3:
				return want, nil
			}
			return nil, net.ErrClosed
		}
		got, err := dialAny(t.Context(), ips(1, 2, 3), dial)
		if got != want || err != nil {
			t.Errorf("got %v, %v", got, err)
		}
	})
}
