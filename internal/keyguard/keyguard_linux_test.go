package keyguard

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestOnlyAFileThatEveryoneCanReadIsRefused(t *testing.T) {
	t.Chdir(t.TempDir())
	const volume = "..2026_05_01_09_30_00.123"
	must(t, os.Mkdir(volume, 0o755))
	for name, mode := range map[string]os.FileMode{
		"owner": 0o600, "credential": 0o400, "group": 0o640, "fsGroup": 0o440,
		"everyone": 0o644, "read-only": 0o444, "not-group": 0o604, volume + "/key": 0o644,
	} {
		must(t, os.WriteFile(name, nil, mode))
		must(t, os.Chmod(name, mode)) // whatever the umask
	}
	for link, to := range map[string]string{
		"to-owner": "owner", "to-everyone": "everyone", "..data": volume, "kubernetes": "..data/key",
	} {
		must(t, os.Symlink(to, link))
	}
	must(t, unix.Mkfifo("fifo", 0o644))
	redirected, err := os.Open("everyone")
	must(t, err)
	defer redirected.Close()
	memory, err := unix.MemfdCreate("key", unix.MFD_CLOEXEC)
	must(t, err)
	defer unix.Close(memory)

	for _, path := range []string{
		"owner", "credential", "group", "fsGroup", "to-owner", "kubernetes", "fifo", fmt.Sprint("/dev/fd/", memory),
	} {
		if err := CheckFile(path); err != nil {
			t.Errorf("%s: %v", path, err)
		}
	}
	for path, file := range map[string]string{
		"everyone": "everyone", "read-only": "read-only", "not-group": "not-group", "to-everyone": "everyone",
		volume + "/../everyone": "everyone", fmt.Sprint("/dev/fd/", redirected.Fd()): "everyone",
	} {
		got := fmt.Sprint(CheckFile(path))
		if !strings.Contains(got, string(filepath.Separator)+file+" (mode ") || !strings.Contains(got, "chmod o=") {
			t.Errorf("%s: %s", path, got)
		}
	}
}

func TestContainerSecrets(t *testing.T) {
	t.Parallel()
	const mounts = `22 1 8:1 / / ro - ext4 /dev/sda1 rw
23 22 0:5 / /run ro - tmpfs tmpfs rw
24 22 8:1 /srv/key /keys/store\040key ro - ext4 /dev/sda1 rw
`
	for path, want := range map[string]bool{
		"/run/secrets/key": true, "/keys/store key": true,
		"/run/store.key": false, "/srv/key": false, "/keys/store": false, "/run/secrets.key": false,
	} {
		if got := isContainerSecret(path, mounts); got != want {
			t.Errorf("%s: %v", path, got)
		}
	}
}
