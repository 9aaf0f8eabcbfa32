package framecodec

import "testing"

func TestBacklogCountsAFrameOfAnySizeUntilItIsFreed(t *testing.T) {
	t.Parallel()
	for _, size := range []int{0, 1, 1 << 10, 1 << 20, 2 << maxBufferBits} {
		var b Backlog
		sent, err := Codec{}.Marshal(&Raw{Data: *b.Get(size), Pool: &b})
		if err != nil || b.Empty() {
			t.Fatalf("a frame of %d bytes is not counted: %v", size, err)
		}
		if sent.Free(); !b.Empty() {
			t.Errorf("a frame of %d bytes is still counted", size)
		}
	}
}
