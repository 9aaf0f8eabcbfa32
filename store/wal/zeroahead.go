package wal

import "github.com/cockroachdb/pebble/v2/vfs"

// The file system marks a segment's preallocated blocks as unwritten. Syncing the first write to
// such a block also clears that mark, which takes a second, equally slow disk write. So while
// writes are small, the log writes zeros ahead of the records, and a single sync clears the marks
// of many blocks. Large writes skip this, because they are limited by disk bandwidth.
//
// Preallocated blocks read as zeros either way, so crash recovery is unaffected. An encrypted file
// stores these zeros unencrypted for the same reason.

const (
	// smallWrite is the mean write size below which zeros are written ahead.
	smallWrite = 64 << 10
	aheadBytes = 1 << 20
	// zeroPage is the size of each write of zeros. It is small because larger writes make the
	// kernel cache the file in larger units (folios), and every later sync would have to process a
	// whole unit.
	zeroPage = 4 << 10
	// meanWindow is the approximate number of writes in the moving average.
	meanWindow = 16
)

// zeroAhead writes zeros ahead of the records of one file.
type zeroAhead struct {
	prealloc int // preallocated file size; 0 disables zeroing
	end      int // end of the records
	zeroed   int // blocks before this offset have been written
	mean     int
}

// wrote records that n bytes were appended to the file, and writes more zeros ahead if needed.
func (a *zeroAhead) wrote(f vfs.File, n int) error {
	a.end += n
	a.mean += (n - a.mean) / meanWindow
	if a.end <= a.zeroed || a.mean >= smallWrite || a.end >= a.prealloc {
		return nil
	}
	zeros := make([]byte, zeroPage)
	a.zeroed = (a.end + zeroPage - 1) / zeroPage * zeroPage
	stop := min(a.zeroed+aheadBytes, a.prealloc)
	for ; a.zeroed+zeroPage <= stop; a.zeroed += zeroPage {
		if _, err := f.WriteAt(zeros, int64(a.zeroed)); err != nil {
			return err
		}
	}
	return nil
}
