package nodecmd

import (
	"os"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

func deployFile(t *testing.T, name string) []byte {
	t.Helper()
	text, err := os.ReadFile("../../../deploy/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func TestUnitsKeepRestartingAndLogCrashesAsErrors(t *testing.T) {
	t.Parallel()
	for _, unit := range []string{"flotilla-node", "flotilla-backup", "flotilla-standby"} {
		for _, setting := range []string{"StartLimitIntervalSec=0", "Restart=on-failure", "SyslogLevel=err"} {
			if !strings.Contains(string(deployFile(t, unit+".service")), "\n"+setting+"\n") {
				t.Errorf("%s lacks %s", unit, setting)
			}
		}
	}
}

func TestUnitsWriteNoCoreDumps(t *testing.T) {
	t.Parallel()
	for _, unit := range []string{"flotilla-node", "flotilla-backup", "flotilla-standby"} {
		if !strings.Contains(string(deployFile(t, unit+".service")), "\nLimitCORE=0\n") {
			t.Errorf("%s lacks LimitCORE=0", unit)
		}
	}
}

func TestOnlyTheDropInRequiresAStoreKey(t *testing.T) {
	t.Parallel()
	variable := envName("store-key")
	if unit := string(deployFile(t, "flotilla-node.service")); strings.Contains(unit, variable) ||
		strings.Contains(unit, "\nLoadCredential") {
		t.Error("the unit does not start a node without a key")
	}
	for file, want := range map[string]string{
		"store-key.conf": "\nLoadCredentialEncrypted=store.cred:/etc/flotilla/store.cred\nEnvironment=" + variable + "=%d/store.cred\n",
		"nfpm.yaml":      "dst: /usr/share/flotilla/store-key.conf,",
	} {
		if !strings.Contains(string(deployFile(t, file)), want) {
			t.Errorf("%s lacks %q", file, want)
		}
	}
}

func TestComposeNodesReturnAfterAReboot(t *testing.T) {
	t.Parallel()
	var file struct {
		Services map[string]struct{ Restart string }
	}
	if err := yaml.Unmarshal(deployFile(t, "compose.yaml"), &file); err != nil {
		t.Fatal(err)
	}
	for name, s := range file.Services {
		if strings.HasPrefix(name, "node") != (s.Restart == "unless-stopped") {
			t.Errorf("%s has the restart policy %q", name, s.Restart)
		}
	}
}

func TestNoPackageReplacesSettingsOrOffersTo(t *testing.T) {
	t.Parallel()
	var file struct {
		Contents []struct{ Dst, Type, Packager string }
	}
	if err := yaml.Unmarshal(deployFile(t, "nfpm.yaml"), &file); err != nil {
		t.Fatal(err)
	}
	for _, c := range file.Contents {
		if strings.HasPrefix(c.Dst, "/etc/flotilla/") && (c.Packager != "rpm" || c.Type != "config|noreplace") {
			t.Errorf("an upgrade may replace %+v", c)
		}
	}
}

func TestInstallationChecksCountTheNodes(t *testing.T) {
	t.Parallel()
	const check = "flotilla health --wait 60s --endpoints 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001\n"
	if !strings.Contains(string(deployFile(t, "../docs/operate/operations.md")), check) {
		t.Error("the manual's final check does not list all three nodes")
	}
}
