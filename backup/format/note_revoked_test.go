package format

import (
	"testing"

	"github.com/flotilla-kv/flotilla/backup/target"
)

func TestOnlyAuthenticRevocationsAreRead(t *testing.T) {
	t.Parallel()
	store, err := target.OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	b := &Backup{target: store, secret: []byte("secret")}
	for key, writer := range map[string]*Backup{"authentic": b, "other": {target: store}} {
		if err := writer.WriteRevokedKey(t.Context(), []byte(key)); err != nil {
			t.Fatal(err)
		}
	}
	keys, err := b.RevokedKeys(t.Context(), nil)
	if err == nil || len(keys) != 1 || string(keys[0]) != "authentic" {
		t.Errorf("got %q, %v", keys, err)
	}
}
