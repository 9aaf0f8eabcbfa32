package version

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestHistoryListsEveryVersionInOrder(t *testing.T) {
	if Cluster(len(History)) != Newest || (Newest+1).OldestRelease() != "" {
		t.Errorf("History has %d rows, and Newest is %d", len(History), Newest)
	}
	for i, row := range History {
		if row.Version != Cluster(i+1) || row.Version.OldestRelease() != row.Release {
			t.Errorf("row %d is %+v", i+1, row)
		}
		if file, _, _ := strings.Cut(row.Migration, " "); file != "" {
			if _, err := os.Stat(filepath.Join("../..", file)); err != nil {
				t.Errorf("the migration of version %d: %v", row.Version, err)
			}
		}
	}
}
