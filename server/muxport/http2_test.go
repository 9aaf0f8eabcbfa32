package muxport

import (
	"bytes"
	"context"
	"io"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
)

func TestOnlyWhatThePortHasSentIsDroppedHoweverFramesAreSplit(t *testing.T) {
	t.Parallel()
	const ack = "\x00\x00\x00\x04\x01\x00\x00\x00\x00"
	const data = "\x00\x00\x09\x00\x01\x00\x00\x00\x01" + ack
	grant := func(n uint32) string { return string(numberFrame(http2.FrameWindowUpdate, 0, n)) }
	stream := []byte(data + grant(3) + ack + data + ack + grant(9) + grant(1))
	for size := 1; size <= len(stream); size++ {
		f, got := ackFilter{drop: 1, granted: 5}, ""
		for chunk := range slices.Chunk(stream, size) {
			got += string(f.filter(chunk))
		}
		if got != data+data+ack+grant(7)+grant(1) {
			t.Errorf("in chunks of %d: %q", size, got)
		}
	}
}

func TestAConnectionWithoutARequestIsAnsweredUntilThePortStops(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const pings = maxHeaderBytes / 16 // more bytes than a request may have
		const stopAfter = (pings + 1) * sniffTimeout
		ctx, cancel := context.WithTimeout(t.Context(), stopAfter)
		defer cancel()
		near, far := net.Pipe()
		go func() {
			_, _ = (&Port{MaxStreams: 7, CallWindow: defaultWindow + 5}).sniffHTTP2(ctx, far)
			_ = far.Close()
		}()
		var want bytes.Buffer
		server := http2.NewFramer(&want, nil)
		// RFC 9218 lets only the first frame change its setting, which net/http sends since Go 1.27.
		_ = server.WriteSettings(
			http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 7},
			http2.Setting{ID: http2.SettingInitialWindowSize, Val: defaultWindow + 5},
			http2.Setting{ID: 9, Val: 1})
		_ = server.WriteWindowUpdate(0, 5)
		_ = server.WriteSettingsAck()
		for range pings {
			_ = server.WritePing(true, [8]byte{1})
		}
		_ = server.WriteGoAway(0, http2.ErrCodeNo, nil)
		go func() {
			_, _ = io.WriteString(near, preface)
			client := http2.NewFramer(near, nil)
			err := client.WriteSettings()
			for i := 0; i < pings && err == nil; i++ {
				time.Sleep(sniffTimeout)
				err = client.WritePing(false, [8]byte{1})
			}
		}()
		began := time.Now()
		got, err := io.ReadAll(near)
		if took := time.Since(began); err != nil || !bytes.Equal(got, want.Bytes()) || took != stopAfter {
			t.Errorf("got %d bytes after %v, starting with %.40q: %v", len(got), took, got, err)
		}
	})
}
