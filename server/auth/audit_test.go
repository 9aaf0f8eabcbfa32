package auth

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// The count of suppressed denials is logged even if no further denial follows.
func TestTheAuditLogLosesNoCount(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*audit){
		"time passes":    func(*audit) { <-time.After(2 * auditWindow) },
		"the node stops": func(a *audit) { _ = a.close() },
	} {
		synctest.Test(t, func(t *testing.T) {
			var log strings.Builder
			a, err := newAudit(&Config{Logger: slog.New(slog.NewTextHandler(&log, nil))})
			if err != nil {
				t.Fatal(err)
			}
			for range auditBurst + 7 {
				a.refused(&Caller{Name: "eve"}, "get", "no right")
			}
			end(a)
			synctest.Wait()
			if strings.Count(log.String(), "user=eve times=7") != 1 {
				t.Errorf("%s:\n%s", name, log.String())
			}
		})
	}
}

func TestRotationLosesNoAuditRecord(t *testing.T) {
	t.Parallel()
	var nodeLog strings.Builder
	path := filepath.Join(t.TempDir(), "audit.log")
	a, err := newAudit(&Config{AuditLog: path, Logger: slog.New(slog.NewTextHandler(&nodeLog, nil))})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = a.close() }()
	after := func(rotation string, inFile bool, errs ...error) {
		t.Helper()
		if err := errors.Join(errs...); err != nil {
			t.Fatal(err)
		}
		a.refused(&Caller{Name: rotation}, "get", "no permission")
		file, _ := os.ReadFile(path)
		if strings.Contains(string(file), rotation) != inFile ||
			strings.Contains(nodeLog.String(), rotation) == inFile {
			t.Fatalf("%s: the file has %q, and the node's log %q", rotation, file, nodeLog.String())
		}
	}
	after("truncated", true, os.Truncate(path, 0))
	after("replaced", true, os.Rename(path, path+".1"), os.WriteFile(path, nil, 0o600))
	after("renamed", true, os.Rename(path, path+".2"))
	after("unwritable", false, os.Remove(path), os.Mkdir(path, 0o700))
	after("repaired", true, os.Remove(path))
}
