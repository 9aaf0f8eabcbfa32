package kvservice

import (
	"runtime"
	"time"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// write sends responses as they become ready, until the stream ends.
func (c *stream) write() {
	ticker := time.NewTicker(stampEvery)
	defer ticker.Stop()
	var spare []queuedResponse
	quiet, leaving := true, c.k.leaving
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-leaving:
			leaving = nil
			bye := kv.AppendFrameHeader(nil, kv.FrameLeaving, c.k.cfg.Clock.Peek(), 0)
			if c.s.SendMsg(&framecodec.Raw{Data: bye}) != nil {
				return
			}
			continue
		case <-ticker.C:
			if !quiet {
				quiet = true
				continue
			}
			stamp := kv.AppendStamp(nil, c.k.cfg.Clock.NowOrLast())
			if c.s.SendMsg(&framecodec.Raw{Data: stamp}) != nil {
				return
			}
			continue
		case <-c.ready:
		}
		// Yield to Raft workers and readers that are about to respond, to build larger frames.
		runtime.Gosched()
		c.mu.Lock()
		out := c.out
		c.out = spare[:0]
		c.mu.Unlock()
		if len(out) > 0 {
			quiet = false
			if c.send(out) != nil {
				return
			}
		}
		clear(out)
		spare = out
	}
}

// send sends responses in as many frames as they need.
func (c *stream) send(out []queuedResponse) error {
	pool := framecodec.Buffers()
	for len(out) > 0 {
		n, size := 0, kv.FrameOverhead
		for n < len(out) && n < kv.MaxFrameItems && size < targetResponseFrame {
			size += out[n].response.Size()
			n++
		}
		buf := *pool.Get(size)
		// Read the clock stamp after all n responses are complete, so that it is above every
		// version in them. The stamp is safe to send, because the clock never exceeds its durable
		// bound.
		buf = kv.AppendFrameHeader(buf[:0], kv.FrameResponses, c.k.cfg.Clock.Peek(), n)
		largest, largestSize := c.claim, 0
		for _, q := range out[:n] {
			before := len(buf)
			buf = kv.AppendResponse(buf, q.response)
			if q.claim != nil && len(buf)-before > largestSize {
				largest, largestSize = q.claim, len(buf)-before
			}
		}
		c.client.Sent(len(buf))
		frame := largest.Hold(&framecodec.Raw{Data: buf, Pool: pool})
		for i := range out[:n] { // the frame holds their data now
			out[i].claim.Release()
			out[i].response, out[i].claim = nil, nil
		}
		c.claim.BeginTransfer()
		err := c.s.SendMsg(frame)
		c.claim.EndTransfer()
		c.leave(out[:n]...)
		c.sent.Give()
		clear(out[:n])
		out = out[n:]
		if err != nil {
			c.leave(out...)
			return err
		}
	}
	return nil
}
