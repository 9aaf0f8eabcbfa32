//go:build clients

package etcdclients

import (
	"fmt"
	"testing"
)

// refused is the prefix of Flotilla's error for an etcd feature that it implements differently.
const refused = "etcdserver: not capable: "

func TestEtcdctl(t *testing.T) {
	for _, version := range []string{"3.5", "3.6", "3.7"} {
		t.Run(version, func(t *testing.T) {
			etcdctl := built(t, "etcdctl-"+version)
			need(t, "make test-etcd-clients", etcdctl, "version")
			known := map[string]string{"refused ": refused}
			compareAtBothRevisions(t, known, func(t *testing.T, endpoint string, base int64) string {
				return script(t, nil, "bash", "etcdctl.sh", etcdctl, endpoint, fmt.Sprint(base))
			})
		})
	}
}

// python is the system interpreter, which can import Debian's Python packages.
const python = "/usr/bin/python3"

func TestPython(t *testing.T) {
	need(t, "apt-get install python3-etcd3", python, "-c", "import etcd3; print(etcd3.__version__)")
	compareAtBothRevisions(t, nil, func(t *testing.T, endpoint string, base int64) string {
		return script(t, nil, python, "client.py", endpoint, fmt.Sprint(base))
	})
}

func TestNode(t *testing.T) {
	need(t, "apt-get install nodejs npm", "node", "--version")
	env := []string{"NODE_PATH=" + built(t, "node_modules/etcd3") + "/.."}
	compareAtBothRevisions(t, nil, func(t *testing.T, endpoint string, base int64) string {
		return script(t, env, "node", "client.js", endpoint, fmt.Sprint(base))
	})
}
