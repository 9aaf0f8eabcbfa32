package muxport

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
)

func TestOnlyTheFirstAcknowledgementIsDroppedHoweverFramesAreSplit(t *testing.T) {
	t.Parallel()
	const ack = "\x00\x00\x00\x04\x01\x00\x00\x00\x00"
	const data = "\x00\x00\x09\x00\x01\x00\x00\x00\x01" + ack
	stream := []byte(data + ack + data + ack)
	for size := 1; size <= len(stream); size++ {
		f, got := ackFilter{drop: 1}, ""
		for chunk := range slices.Chunk(stream, size) {
			got += string(f.filter(chunk))
		}
		if got != data+data+ack {
			t.Errorf("in chunks of %d: %q", size, got)
		}
	}
}

func TestAConnectionWithoutARequestIsAnsweredUntilItIsToldToReconnect(t *testing.T) {
	t.Parallel()
	for _, stopAfter := range []time.Duration{idleTimeout / 2, 2 * idleTimeout} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), stopAfter)
			defer cancel()
			near, far := net.Pipe()
			go func() {
				_, _ = sniffHTTP2(ctx, far, 7)
				_ = far.Close()
			}()
			go func() {
				_, _ = io.WriteString(near, preface)
				client := http2.NewFramer(near, nil)
				_ = client.WriteSettings()
				time.Sleep(2 * sniffTimeout)
				_ = client.WritePing(false, [8]byte{1})
			}()
			began := time.Now()
			got, err := io.ReadAll(near)
			var want bytes.Buffer
			f := http2.NewFramer(&want, nil)
			err = errors.Join(err,
				f.WriteSettings(http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 7}),
				f.WriteSettingsAck(), f.WritePing(true, [8]byte{1}), f.WriteGoAway(0, http2.ErrCodeNo, nil))
			took := time.Since(began)
			if err != nil || !bytes.Equal(got, want.Bytes()) || took != min(stopAfter, idleTimeout) {
				t.Errorf("got %q after %v: %v", got, took, err)
			}
		})
	}
}
