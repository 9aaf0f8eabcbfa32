package lint

import (
	"go/ast"
	"slices"
	"strings"
)

// readsTime reports whether a package may use the operating system's clock. All others use
// hlc.Clock, so that the simulator can run them.
func readsTime(dir string) bool {
	return within(dir, "cmd tools examples console ops etcd loadtest server/internal") &&
		!within(dir, "etcd/keyspace etcd/rbac etcd/dbfile") ||
		slices.Contains(strings.Fields(`server server/admin server/api server/auth server/kvservice
			server/members server/metrics server/proxy server/repair client client/clienttest
			backup/agent backup/restore internal/activity internal/certs internal/ctxtime
			server/membudget server/muxport internal/netdial
			test/bench test/bubble test/history test/testcluster test/wait`), dir)
}

// hasHostRun reports whether s declares Host.Run, which starts the ticker. It is the only file in
// multiraft that may use timers.
func (s *source) hasHostRun() bool {
	return s.dir == "multiraft" && slices.ContainsFunc(s.ast.Decls, func(d ast.Decl) bool {
		f, ok := d.(*ast.FuncDecl)
		return ok && f.Name.Name == "Run" && receiver(f) == "Host"
	})
}

func checkClock(s *source) {
	if s.test || readsTime(s.dir) {
		return
	}
	timers := []string{"After", "AfterFunc", "NewTimer", "NewTicker", "Tick"}
	s.eachUse("time", func(name string, line int) {
		switch {
		case name == "Now" || name == "Since" || name == "Until" || name == "Sleep":
		case slices.Contains(timers, name) && !s.hasHostRun():
		default:
			return
		}
		s.report("clock", line, "time.%s cannot be simulated; use hlc.Clock or take the time as an argument", name)
	})
}

// checkRandom forbids the unseeded global generators. Constructors and types are allowed, because
// an injected generator needs them.
func checkRandom(s *source) {
	if s.test || readsTime(s.dir) {
		return
	}
	fine := []string{
		"New", "NewPCG", "NewChaCha8", "NewZipf", "NewSource",
		"Rand", "Source", "PCG", "ChaCha8", "Zipf",
	}
	for _, library := range []string{"math/rand", "math/rand/v2"} {
		s.eachUse(library, func(name string, line int) {
			if !slices.Contains(fine, name) {
				s.report("random", line, "rand.%s is not seeded; take a generator as an argument", name)
			}
		})
	}
}

// checkSleep forbids time.Sleep in tests, except in files with real processes or a fake clock.
func checkSleep(s *source) {
	if !s.test || within(s.dir, "test/process test/bubble") ||
		s.importName("testing/synctest") != "" {
		return
	}
	s.eachUse("time", func(name string, line int) {
		if name == "Sleep" {
			s.report("sleep", line, "wait for the event instead, with package test/wait")
		}
	})
}

// eachUse calls f for every use of a package's exported name.
func (s *source) eachUse(importPath string, f func(name string, line int)) {
	local := s.importName(importPath)
	if local == "" {
		return
	}
	ast.Inspect(s.ast, func(n ast.Node) bool {
		sel, ok := n.(*ast.SelectorExpr)
		if !ok {
			return true
		}
		if x, ok := sel.X.(*ast.Ident); ok && x.Name == local {
			f(sel.Sel.Name, s.line(sel.Pos()))
		}
		return true
	})
}
