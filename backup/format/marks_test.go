package format

import (
	"reflect"
	"testing"

	"github.com/klauspost/compress/zstd"

	"github.com/flotilla-kv/flotilla/internal/rows"
)

func TestOnlyABackupWithMarksHasTheNewerFormat(t *testing.T) {
	t.Parallel()
	decoder := must(zstd.NewReader(nil))(t)
	defer decoder.Close()
	b := plainBackup(t)
	for _, marks := range []rows.Marks{0, rows.MarkLock, rows.MarkSession, rows.AllMarks} {
		want := []rows.Row{put("a", "plain", 11), put("b", "1", 12), del("c", 13)}
		want[1].Expiry, want[1].Marks, want[2].Marks = 99, marks, marks&rows.MarkLock
		o := must(b.WriteLog(t.Context(), 1, 10, 20, stream(want...)))(t)
		if got := must(readAll(t, b, o))(t); !reflect.DeepEqual(got, want) {
			t.Errorf("read %+v, want %+v", got, want)
		}
		stored := must(b.target.Get(t.Context(), o.String(), maxStoredBytes))(t)
		format := must(decoder.DecodeAll(stored, nil))(t)[len(magic)]
		if (format == Version) != (marks == 0) {
			t.Errorf("with marks %d, the object has format %d", marks, format)
		}
	}
}
