package connlimit

import "testing"

type borrower struct{ share *tableShare }

func (b *borrower) Close() error {
	b.share.release(b)
	return nil
}

func TestClientsKeepTheirDescriptorsUntilTheStoreNeedsThem(t *testing.T) {
	t.Parallel()
	const files = 1 << 16
	if limit, _ := limitForFiles(files); limit != 63_896 {
		t.Errorf("the limit is %d, but it is 63,896 in release 0.4.0", limit)
	}
	share := &tableShare{}
	for number := range uint64(files - storeFiles - ownFiles) {
		share.lend(&borrower{share}, number, files)
	}
	for _, step := range []struct {
		count, open, reserved uint64
		closed                int
	}{
		{1000, 0, 0, 0}, {3000, 0, 2000, 2000}, {3000, 3000, 0, 0},
		{3100, 3100, 0, 100}, // the store has opened its new tables already
		{100_000, 3100, 14_284, 14_284},
	} {
		closed := share.reserve(step.count, step.open, files)
		if closed != step.closed || share.extra.Load() != step.reserved {
			t.Errorf("%+v: closed %d, and reserved %d", step, closed, share.extra.Load())
		}
	}
}
