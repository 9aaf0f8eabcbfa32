package loadcmd

import (
	"context"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

func TestReachConnectsOverTheLongestLinkWithTLS(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		site := w.SecureSite("a", 1)
		w.Separate(roundtrip.Supported, site, w.Clients)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		c, err := awaitCluster(ctx, []string{site.IPs()[0] + bubble.NativePort},
			append(site.Credentials(), w.Clients.Dialer())...)
		if err == nil {
			err = c.Close()
		}
		if err != nil {
			t.Error(err)
		}
	})
}
