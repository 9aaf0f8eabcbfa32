package connlimit

import "testing"

type borrower struct{ closed bool }

func (b *borrower) Close() error {
	b.closed = true
	tables.release(b)
	return nil
}

// It is not parallel, because it changes the process's share.
func TestClientsKeepTheirDescriptorsUntilTheStoreNeedsThem(t *testing.T) {
	const files = 1 << 16
	defer tables.reserve(0, 0, files)
	if limit, _ := limitForFiles(files); limit != 63_896 {
		t.Errorf("the limit is %d, but it is 63,896 in release 0.4.0", limit)
	}
	clients := make([]borrower, files-storeFiles-ownFiles)
	for number := range clients {
		tables.lend(&clients[number], uint64(number), files)
	}
	for _, step := range [][2]int{{1000, 0}, {3000, 2000}, {3000, 0}, {100_000, 14_384}} {
		if closed := tables.reserve(uint64(step[0]), 0, files); closed != step[1] {
			t.Errorf("%d tables closed %d connections, want %d", step[0], closed, step[1])
		}
		for number, c := range clients {
			if admitted := headroomAt(uint64(number), files) == fullHeadroom; admitted == c.closed {
				t.Fatalf("%d tables: descriptor %d is closed and admitted, or neither", step[0], number)
			}
		}
	}
	// The numbers of new connections already reflect the open tables.
	if tables.reserve(5000, 5000, files); reserved(files) != storeFiles+ownFiles {
		t.Errorf("%d descriptors are reserved although all tables are open", reserved(files))
	}
}
