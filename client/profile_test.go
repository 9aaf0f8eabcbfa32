package client_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

// OpenProfile finds the same cluster as the command line, even from a subdirectory.
func TestOpenProfileFindsTheCluster(t *testing.T) {
	s := clienttest.Start(t, 3)
	below := filepath.Join(t.TempDir(), "work", "below")
	profile := filepath.Join(filepath.Dir(below), ".cluster")
	for _, dir := range []string{below, profile} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	text := strings.Join(s.Endpoints(), "\n") + "\n"
	if err := os.WriteFile(filepath.Join(profile, "endpoints"), []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	t.Chdir(below)
	for _, name := range []string{"FLOTILLA_ENDPOINTS", "FLOTILLA_CONTEXT", "FLOTILLA_CERTS", "FLOTILLA_TOKEN"} {
		t.Setenv(name, "") // restores it later
		_ = os.Unsetenv(name)
	}
	c, err := client.OpenProfile(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Put(t.Context(), []byte("k"), []byte("v")); err != nil {
		t.Error(err)
	}
	t.Setenv("FLOTILLA_ENDPOINTS", " , ")
	if _, err := client.OpenProfile(t.Context()); err == nil || !strings.Contains(err.Error(), "FLOTILLA_ENDPOINTS") {
		t.Errorf("a variable without addresses: %v", err)
	}
}
