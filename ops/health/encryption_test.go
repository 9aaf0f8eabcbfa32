package health

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/version"
)

func TestEncryptionWarnsOfPlainNodesAndEndsTheRollback(t *testing.T) {
	t.Parallel()
	const older, newer = "v0.6.0", version.EncryptionRelease
	for _, c := range []struct {
		nodes           []Node
		warning, oldest string
	}{
		{[]Node{{ID: 1}, {ID: 2}}, "", older},
		{[]Node{{ID: 1}, {ID: 2, StoreKeyID: "a", Membership: Decommissioned}}, "", older},
		{[]Node{{ID: 1}, {ID: 2, StoreKeyID: "a"}}, "only some nodes are encrypted: the data of n1 is not", newer},
		{[]Node{{ID: 1, Membership: Decommissioned}, {ID: 2, StoreKeyID: "a"}}, "", newer},
	} {
		s := &Report{Nodes: c.nodes, OldestRelease: older}
		if s.addEncryption(); strings.Join(s.Warnings, "\n") != c.warning || s.OldestRelease != c.oldest {
			t.Errorf("%+v: warnings %q, oldest release %s", c.nodes, s.Warnings, s.OldestRelease)
		}
	}
}
