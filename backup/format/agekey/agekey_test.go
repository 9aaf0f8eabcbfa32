package agekey

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func generate(t *testing.T) *Key {
	t.Helper()
	k, err := Generate()
	check(t, err)
	return k
}

// write stores a secret key and value in every kind of object, and returns the base backup.
func write(t *testing.T, cfg format.Config, secret string) (*format.Backup, format.Object) {
	t.Helper()
	ctx := t.Context()
	b, err := format.Init(ctx, target.NewMemory(), cfg)
	check(t, err)
	list := []rows.Row{
		{Key: []byte(" a" + secret), Value: []byte(secret), Timestamp: 2},
		{Key: []byte(" b" + secret), Value: []byte(secret), Timestamp: 2},
	}
	_, err = b.WriteLog(ctx, 1, 1, 2, rows.FromSlice(list))
	check(t, err)
	_, err = b.WithPartBytes(1).WriteLog(ctx, 1, 1, 3, rows.FromSlice(list))
	check(t, err)
	parts, err := b.WithPartBytes(1).WriteParts(ctx, 1, format.AllKeys(), 2, rows.FromSlice(list))
	check(t, err)
	base, err := b.WriteBase(ctx, 1, parts)
	check(t, err)
	check(t, b.WriteMark(ctx, format.Mark{Base: base.Name, State: format.Verified, At: 3}))
	return b, base
}

// revealing counts the objects in which a secret is visible, as stored or after decompression.
func revealing(t *testing.T, store target.Target, secrets ...string) (count int) {
	t.Helper()
	dec, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1))
	check(t, err)
	defer dec.Close()
	for _, name := range targettest.Names(t, store, "", "") {
		data, err := store.Get(t.Context(), name, 1<<20)
		check(t, err)
		raw, _ := dec.DecodeAll(data, nil) // fails unless the object is unencrypted
		visible := name + string(data) + string(raw)
		if slices.ContainsFunc(secrets, func(s string) bool { return strings.Contains(visible, s) }) {
			count++
		}
	}
	return count
}

func TestNothingIsReadableInAnEncryptedTarget(t *testing.T) {
	t.Parallel()
	secret, key := rand.Text(), generate(t)
	plain, _ := write(t, format.Config{Cluster: 7}, secret)
	if n := revealing(t, plain.Target(), secret); n != 7 {
		t.Errorf("the search finds the secret in %d unencrypted objects, want 7", n)
	}
	encrypted, _ := write(t, format.Config{Cluster: 7, Key: key}, secret)
	if n := revealing(t, encrypted.Target(), secret, key.Recipient(), key.secret); n != 0 {
		t.Errorf("%d encrypted objects reveal a secret", n)
	}
}

func TestOnlyRecipientsOpenABackup(t *testing.T) {
	t.Parallel()
	ctx, key, escrow := t.Context(), generate(t), generate(t)
	b, base := write(t, format.Config{Cluster: 7, Key: key, Recipients: []string{escrow.Recipient()}}, "x")
	// A writer that is given only its own key still encrypts for the other.
	reopened, err := format.Open(ctx, b.Target(), key)
	check(t, err)
	parts, err := reopened.ReadManifest(ctx, base)
	check(t, err)
	later, err := reopened.WriteBase(ctx, 1, parts)
	check(t, err)
	recovered, err := format.Open(ctx, b.Target(), escrow)
	check(t, err)
	_, err = recovered.ReadManifest(ctx, later)
	check(t, err)

	plain, _ := write(t, format.Config{Cluster: 7}, "x")
	for _, c := range []struct {
		store target.Target
		key   format.Key
	}{{b.Target(), generate(t)}, {b.Target(), nil}, {plain.Target(), key}} {
		if _, err := format.Open(ctx, c.store, c.key); !errors.Is(err, format.ErrWrongKey) {
			t.Errorf("open with the key %v: %v", c.key, err)
		}
	}
}

func TestRepairRebuildsTheConfig(t *testing.T) {
	t.Parallel()
	ctx, key := t.Context(), generate(t)
	b, base := write(t, format.Config{Cluster: 7, Key: key}, "x")
	if _, changed, err := format.Repair(ctx, b.Target(), key, nil); changed || err != nil {
		t.Errorf("an intact backup: changed %v, %v", changed, err)
	}
	configOf := func(cfg format.Config) []byte {
		other, _ := write(t, cfg, "x")
		data, err := other.Target().Get(ctx, format.ConfigName, 1<<20)
		check(t, err)
		return data
	}
	for i, config := range [][]byte{
		nil, []byte("{"), configOf(format.Config{Cluster: 8, Key: key}), configOf(format.Config{Cluster: 7}),
		configOf(format.Config{Cluster: 7, Key: generate(t)}),
	} {
		store := b.Target().(*target.Memory).Clone()
		if check(t, store.Delete(ctx, format.ConfigName)); config != nil {
			check(t, store.Put(ctx, format.ConfigName, config))
		}
		opened, err := format.Open(ctx, store, key)
		if err == nil {
			_, err = opened.ReadManifest(ctx, base)
		}
		if err == nil || !strings.Contains(err.Error(), format.ConfigName) {
			t.Errorf("case %d: the error does not name %s: %v", i, format.ConfigName, err)
		}
		for _, wrong := range []format.Key{nil, generate(t)} {
			if _, changed, err := format.Repair(ctx, store, wrong, nil); changed || err == nil {
				t.Errorf("case %d was repaired with the key %v", i, wrong)
			}
		}
		_, _, err = format.Repair(ctx, store, key, nil)
		check(t, err)
		opened, err = format.Open(ctx, store, key)
		check(t, err)
		if _, err := opened.ReadManifest(ctx, base); err != nil || opened.ID() != b.ID() {
			t.Errorf("case %d: the repaired backup is %s, want %s: %v", i, opened.ID(), b.ID(), err)
		}
	}
}

func TestKeyFiles(t *testing.T) {
	t.Parallel()
	key, path := generate(t), filepath.Join(t.TempDir(), "backup.key")
	check(t, key.Save(path))
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the key file is %v: %v", info, err)
	}
	if err := generate(t).Save(path); !errors.Is(err, os.ErrExist) {
		t.Errorf("saving over a key: %v", err)
	}
	saved, err := os.ReadFile(path)
	check(t, err)
	pasted := append([]byte("\ufeff"), bytes.ReplaceAll(saved, []byte("\n"), []byte(" \r\n "))...)
	for _, data := range [][]byte{saved, pasted} {
		check(t, os.WriteFile(path, data, 0o600))
		if loaded, err := Load(path); err != nil || loaded.secret != key.secret {
			t.Errorf("the loaded key is %v: %v", loaded, err)
		}
	}
	check(t, os.Chmod(path, 0o644))
	if _, err := Load(path); err == nil || !strings.Contains(err.Error(), "chmod o=") {
		t.Errorf("a key that everyone can read: %v", err)
	}
	check(t, os.WriteFile(path, saved[:len(saved)-3], 0o600))
	_, truncated := Load(path)
	_, asPath := Load(key.secret)
	_, asRecipient := key.Encrypt(io.Discard, []string{key.secret})
	for _, err := range []error{truncated, asPath, asRecipient} {
		if err == nil || strings.Contains(err.Error(), key.secret[20:40]) {
			t.Errorf("misusing a key gives: %v", err)
		}
	}
}
