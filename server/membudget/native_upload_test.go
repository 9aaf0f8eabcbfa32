package membudget

import (
	"testing"
	"testing/synctest"
)

func TestSmallerNativeWritesDoNotStarveAHugeOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const small, huge = mib / 2, 8 * mib
		b := New(64 * mib)
		var running []*Claim
		start := func() bool {
			c := b.ConnAt(nil).Claim(Write)
			running = append(running, c)
			return c.GrowOrRefuse(small) == nil
		}
		for start() {
		}
		if refusal := b.ConnAt(nil).Claim(Native).GrowOrRefuse(huge / 2); refusal != nil {
			t.Fatalf("a response of the same size class: %v", refusal)
		}
		upload := b.ConnAt(nil).Claim(Native)
		if favoured, refusal := upload.reserveUpload(huge); !favoured || refusal != nil {
			t.Fatalf("favoured: %v, refusal: %v", favoured, refusal)
		}
		for _, n := range []int{small, huge} {
			if _, refusal := b.ConnAt(nil).Claim(Native).reserveUpload(n); refusal == nil {
				t.Errorf("another upload of %d bytes is received, although it cannot run", n)
			}
		}
		write := upload.conn.Claim(Write)
		go Frame{Claim: upload, wait: maxWriteWait}.ReserveWrite(t.Context(), write, huge)
		for _, c := range running {
			synctest.Wait()
			c.Release()
			start()
		}
		if synctest.Wait(); write.Held() != huge {
			t.Errorf("the huge write holds %d bytes after all earlier ones have ended", write.Held())
		}
		upload.Release()
		if favoured, _ := b.ConnAt(nil).Claim(Native).reserveUpload(huge); !favoured {
			t.Error("the next huge upload is not favoured")
		}
	})
}
