package nodecmd

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestComposeNodesNeverTakeAStoppedPeerForAnEmptyOne(t *testing.T) {
	t.Parallel()
	var file struct {
		Services map[string]struct{ Environment map[string]string }
	}
	text, err := os.ReadFile("../../../deploy/compose.yaml")
	if err == nil {
		err = yaml.Unmarshal(text, &file)
	}
	if err != nil {
		t.Fatal(err)
	}
	for i, name := range []string{"node1", "node2", "node3"} {
		args := []string{"--data=d", "--listen=:7001"}
		for variable, value := range file.Services[name].Environment {
			flag := strings.NewReplacer("FLOTILLA_", "--", "_", "-").Replace(variable)
			args = append(args, strings.ToLower(flag)+"="+value)
		}
		cfg, err := parseStart(args...)
		if err != nil || cfg.Init != (i == 0) || cfg.AutoInit != cfg.Init {
			t.Errorf("%s bootstraps: %v, automatically: %v; error %v", name, cfg.Init, cfg.AutoInit, err)
		}
	}
}

func TestImageHasWhatBackupsNeed(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../../deploy/Dockerfile")
	for _, path := range []string{"/etc/ssl/certs/ca-certificates.crt", "/image/tmp", "/image/backup"} {
		if !strings.Contains(string(text), path) {
			t.Errorf("the image lacks %s; error %v", path, err)
		}
	}
}

func TestImageHasTheLicenseNotices(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../../deploy/Dockerfile")
	steps := regexp.MustCompile(`(?s)\nRUN scripts/notices >THIRD-PARTY-NOTICES\n.*FROM scratch.*\nCOPY [^\n]*/src/THIRD-PARTY-NOTICES /usr/share/licenses/.*/ca-certificates/copyright /usr/share/licenses/`)
	if !steps.Match(text) {
		t.Errorf("the image does not generate and install the notices; error %v", err)
	}
}
