package lint

import (
	"slices"
	"strings"
)

const foundations = "internal proto"

// portLimits are the packages with which a node guards all its ports, including those of package
// etcd.
const portLimits = "server/admission server/fairshare server/membudget server/muxport server/userlimit"

// layers orders the top-level directories from the bottom up. A package may import its own
// directory and lower layers. Directories in one layer, such as ranges and placement, do not import
// each other, except for the foundations.
var layers = []string{
	foundations, "store nodelease", "multiraft", "ranges placement rpc client", portLimits,
	"etcd", "server", "ops", "backup console loadtest", "cmd examples scripts", "test tools",
}

// prohibitions narrows what the layers allow.
var prohibitions = []struct{ importers, imports, why string }{
	{"client placement", "store nodelease multiraft", "it depends only on the foundations"},
	{"client", "internal/access internal/activity internal/recovery", "applications embed the client"},
	{"multiraft rpc", "store/keys store/mvcc", "replication knows nothing about keys"},
	{"etcd", "store nodelease multiraft placement rpc", "the etcd server is a client of the ranges"},
	{"ops backup console loadtest examples", "store nodelease multiraft rpc server", "tools are ordinary clients"},
	{"examples", "internal ops backup console", "examples use only the public API"},
}

// restricted lists the only directories that may import a package or a library. The last four
// entries keep S3 and age out of the node and the client.
var restricted = map[string]string{
	"cmd/clitest":                  "test",
	"internal/friend":              "client server ops test",
	"github.com/minio/minio-go/v7": "backup/target/s3",
	"filippo.io/age":               "backup/format/agekey",
	"backup/target/s3":             "cmd/internal/backupcmd test",
	"backup/format/agekey":         "cmd/internal/backupcmd test",
}

// composers are the command packages that embed other commands or their flags.
const composers = "cmd/internal/rootcmd cmd/internal/nodecmd cmd/internal/shellcmd cmd/internal/democmd cmd/internal/recovercmd"

// within reports whether path is in one of the space-separated directories.
func within(path, dirs string) bool {
	return slices.ContainsFunc(strings.Fields(dirs), func(dir string) bool {
		return strings.HasPrefix(path+"/", dir+"/")
	})
}

func layerOf(path string) int {
	return slices.IndexFunc(layers, func(dirs string) bool { return within(path, dirs) })
}

func checkLayers(s *source) {
	if s.test {
		return
	}
	if layerOf(s.dir) < 0 {
		s.report("layers", s.line(s.ast.Package), "%s is in no layer: add it to test/lint/rules_layers.go", s.dir)
		return
	}
	for _, i := range s.ast.Imports {
		target, ours := strings.CutPrefix(strings.Trim(i.Path.Value, `"`), modulePath+"/")
		if why := forbidden(s.dir, target, ours); why != "" {
			s.report("layers", s.line(i.Pos()), "%s must not import %s: %s", s.dir, target, why)
		}
	}
}

// forbidden returns why dir may not import target, or "". ours is set if target is in this module.
func forbidden(dir, target string, ours bool) string {
	for name, importers := range restricted {
		if within(target, name) && !within(dir, importers) {
			return "it is only for " + importers
		}
	}
	top, _, _ := strings.Cut(dir, "/")
	switch {
	case ours && strings.HasSuffix(dir, "cmd") && strings.HasSuffix(target, "cmd") &&
		!within(dir, composers):
		return "commands share code through cmd/internal/cli and ops"
	case !ours, within(target, top):
		return ""
	case layerOf(target) >= max(layerOf(dir), 1):
		return "imports point downward"
	}
	for _, p := range prohibitions {
		if within(dir, p.importers) && within(target, p.imports) {
			return p.why
		}
	}
	return ""
}
