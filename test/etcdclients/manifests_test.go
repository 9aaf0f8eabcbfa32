//go:build clients

package etcdclients

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

const manifests = "../../deploy/kubernetes"

// kubectl runs kubectl against the test's API server, in the namespace "db". Warnings are errors.
func kubectl(t *testing.T, home, input string, args ...string) (string, error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "kubectl", append([]string{
		"--server=https://" + address(apiServerPort), "--token=" + apiToken, "--namespace=db",
		"--certificate-authority=" + filepath.Join(home, "apiserver.crt"), "--warnings-as-errors",
	}, args...)...)
	cmd.Env, cmd.Stdin = []string{"HOME=" + home}, strings.NewReader(input)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestManifestsAreAcceptedByTheAPIServer(t *testing.T) {
	need(t, "a release of Kubernetes, with kube-apiserver in PATH", "kube-apiserver", "--version")
	need(t, "a release of Kubernetes, with kubectl in PATH", "kubectl", "version", "--client")
	home := t.TempDir()
	startAPIServer(t, startFlotilla(t), "--cert-dir="+home)
	must := func(input string, args ...string) string {
		t.Helper()
		out, err := kubectl(t, home, input, args...)
		if err != nil {
			t.Fatalf("kubectl %q: %v\n%s", args, err, out)
		}
		return out
	}
	must("", "create", "namespace", "db")
	must("", "label", "namespace", "db", "pod-security.kubernetes.io/enforce=restricted",
		"pod-security.kubernetes.io/warn=restricted")
	must("", "create", "serviceaccount", "default") // normally the controller manager's job
	if out := must("", "apply", "--validate=strict", "-f", manifests); strings.Count(out, " created") != 4 {
		t.Errorf("want a StatefulSet, two Services and a disruption budget:\n%s", out)
	}

	// The API server validates parts of a pod template only when a pod is created from it.
	var pod map[string]any
	template := must("", "get", "statefulset", "flotilla", "-o", "jsonpath={.spec.template}")
	if err := json.Unmarshal([]byte(template), &pod); err != nil {
		t.Fatal(err)
	}
	pod["apiVersion"], pod["kind"] = "v1", "Pod"
	pod["metadata"].(map[string]any)["name"] = "flotilla-0"
	spec := pod["spec"].(map[string]any)
	spec["volumes"] = append(spec["volumes"].([]any), map[string]any{
		"name": "data", "persistentVolumeClaim": map[string]any{"claimName": "data-flotilla-0"},
	})
	text, _ := json.Marshal(pod)
	must(string(text), "create", "--validate=strict", "-f", "-")

	// These mistakes show that the checks above are in force.
	original, err := os.ReadFile(filepath.Join(manifests, "statefulset.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ old, mistake, want string }{
		{"minReadySeconds", "minReadySecond", "unknown field"},
		{"runAsNonRoot: true", "runAsNonRoot: false", "PodSecurity"},
	} {
		broken := strings.Replace(string(original), c.old, c.mistake, 1)
		out, err := kubectl(t, home, broken, "apply", "--validate=strict", "--dry-run=server", "-f", "-")
		if err == nil || !strings.Contains(out, c.want) {
			t.Errorf("with %s: %v, want %q:\n%s", c.mistake, err, c.want, out)
		}
	}
}
