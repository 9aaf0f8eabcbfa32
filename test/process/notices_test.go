package process

import (
	"bytes"
	"debug/buildinfo"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// The archives are staged together with the packages, and the image runs the same script.
func TestThePackageHasANoticeForEveryLinkedModule(t *testing.T) {
	long(t)
	root := t.TempDir()
	if out, err := exec.Command("dpkg", "--extract", debianPackage(t), root).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	notices, err := os.ReadFile(filepath.Join(root, "usr/share/licenses/flotilla/THIRD-PARTY-NOTICES"))
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"flotilla", "flotilla-node", "flotilla-loadtest"} {
		info, err := buildinfo.ReadFile(filepath.Join(root, "usr/bin", name))
		if err != nil || len(info.Deps) == 0 {
			t.Fatalf("%s lists no modules: %v", name, err)
		}
		for _, module := range info.Deps {
			if !bytes.Contains(notices, []byte("==== "+module.Path+" "+module.Version+": ")) {
				t.Errorf("%s links %s without its notice", name, module.Path)
			}
		}
	}
}
