package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"slices"
	"strings"
)

// pointsFile is the file that each rewritten package gains, and pointsSource its text.
const (
	pointsFile   = "syncpoints.go"
	pointsSource = `package %s

import "github.com/flotilla-kv/flotilla/test/bubble/interleave/syncpoint"

var points__ = syncpoint.Register(%#v...)

func after__[T any](point int, result T) T {
	points__[point].Reach()
	return result
}
`
)

// rewritePackage returns the changed and new files of the package in dir, and its points' names.
func rewritePackage(
	fset *token.FileSet, imports types.Importer, dir string, sources map[string][]byte,
) (rewritten map[string][]byte, points []string, err error) {
	names := slices.Sorted(maps.Keys(sources))
	files := make([]*ast.File, len(names))
	for i, name := range names {
		if files[i], err = parser.ParseFile(fset, dir+"/"+name, sources[name], 0); err != nil {
			return nil, nil, err
		}
	}
	r := &rewriter{fset: fset, info: &types.Info{
		Uses: map[*ast.Ident]types.Object{}, Types: map[ast.Expr]types.TypeAndValue{},
	}}
	checked, err := (&types.Config{Importer: imports}).Check(dir, fset, files, r.info)
	if err != nil {
		return nil, nil, err
	}
	rewritten = map[string][]byte{}
	for i, name := range names {
		r.insertions = nil
		for _, d := range files[i].Decls {
			if f, ok := d.(*ast.FuncDecl); ok {
				r.walk(f)
			}
		}
		if len(r.insertions) > 0 {
			rewritten[name] = r.apply(sources[name])
		}
	}
	rewritten[pointsFile] = fmt.Appendf(nil, pointsSource, checked.Name(), r.points)
	return rewritten, r.points, nil
}

type insertion struct {
	offset int
	text   string
}

// rewriter rewrites the files of one package. It only inserts text, and never a line break.
type rewriter struct {
	fset   *token.FileSet
	info   *types.Info
	points []string

	function   string
	insertions []insertion // of the current file
}

func (r *rewriter) insert(at token.Pos, text string) {
	r.insertions = append(r.insertions, insertion{r.fset.Position(at).Offset, text})
}

// point creates a point for a node, and returns its index.
func (r *rewriter) point(n ast.Node, operation string) int {
	at := r.fset.Position(n.Pos())
	name := fmt.Sprintf("%s:%d %s %s", at.Filename, at.Line, r.function, operation)
	r.points = append(r.points, name)
	return len(r.points) - 1
}

// reach creates a point, and returns the call that reaches it.
func (r *rewriter) reach(n ast.Node, operation string) string {
	return fmt.Sprintf("points__[%d].Reach()", r.point(n, operation))
}

func (r *rewriter) apply(source []byte) (result []byte) {
	slices.SortStableFunc(r.insertions, func(a, b insertion) int {
		return cmp.Compare(a.offset, b.offset)
	})
	done := 0
	for _, e := range r.insertions {
		result, done = append(append(result, source[done:e.offset]...), e.text...), e.offset
	}
	return append(result, source[done:]...)
}

// operation names the synchronization that a node performs, and says on which sides it gets a
// point.
func (r *rewriter) operation(n ast.Node) (name string, before, after bool) {
	switch n := n.(type) {
	case *ast.SendStmt:
		return "send", true, true
	case *ast.SelectStmt:
		return "select", true, false // each case gets its own
	case *ast.GoStmt:
		return "go", true, true
	case *ast.UnaryExpr:
		return "receive", n.Op == token.ARROW, n.Op == token.ARROW
	case *ast.CallExpr:
		switch fun := n.Fun.(type) {
		case *ast.Ident:
			closes := r.info.Uses[fun] == types.Universe.Lookup("close")
			return "close", closes, closes
		case *ast.SelectorExpr:
			if f, ok := r.info.Uses[fun.Sel].(*types.Func); ok && f.Pkg() != nil {
				before, after = synchronizes(f.Pkg().Path(), f.Name())
				return f.Name(), before, after
			}
		}
	}
	return "", false, false
}

// synchronizes says on which sides a call of a function gets a point. A pause just inside a
// critical section would allow no order that one just outside does not. The hybrid clock gets its
// points at its callers, because rewriting it would compile nearly every package again.
func synchronizes(pkg, function string) (before, after bool) {
	is := func(names string) bool { return slices.Contains(strings.Fields(names), function) }
	both := pkg == "sync/atomic" || pkg == "sync" && is("Wait Signal Broadcast Done") ||
		strings.HasSuffix(pkg, "/internal/hlc") && is("Now Update Peek") ||
		strings.Contains(pkg, "/ristretto") && is("Get Set Del") ||
		strings.Contains(pkg, "/pebble") && is("NewIter NewSnapshot Commit Apply Flush Sync SyncData")
	return both || is("Lock RLock"), both || is("Unlock RUnlock")
}

func (r *rewriter) walk(f *ast.FuncDecl) {
	r.function = f.Name.Name
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.BlockStmt:
			r.statements(n.List)
		case *ast.CaseClause:
			r.statements(n.Body)
		case *ast.CommClause:
			r.insert(n.Colon+1, " "+r.reach(n, "after select")+";")
			r.statements(n.Body)
		}
		return true
	})
}

func (r *rewriter) statements(list []ast.Stmt) {
	for _, s := range list {
		switch s := s.(type) {
		case *ast.CommClause:
		case *ast.CaseClause:
			for _, e := range s.List {
				r.operands(e, nil)
			}
		case *ast.DeferStmt:
			if name, _, after := r.operation(s.Call); after {
				r.insert(s.Pos(), "defer "+r.reach(s, "after "+name)+"; ")
			}
		default:
			r.statement(s)
		}
	}
}

func (r *rewriter) statement(s ast.Stmt) {
	var whole ast.Node = s
	if e, ok := s.(*ast.ExprStmt); ok {
		whole = e.X
	}
	first := ""
	inspectShallow(s, func(n ast.Node) {
		if name, before, _ := r.operation(n); before && first == "" {
			first = name
		}
	})
	if first != "" {
		r.insert(s.Pos(), r.reach(s, "before "+first)+"; ")
	}
	r.operands(s, whole)
	if name, _, after := r.operation(whole); after {
		r.insert(s.End(), "; "+r.reach(s, "after "+name))
	}
}

// operands adds a point after each call within a statement, so that a.Load() && b.Load() has two.
func (r *rewriter) operands(in, except ast.Node) {
	inspectShallow(in, func(n ast.Node) {
		call, ok := n.(*ast.CallExpr)
		if name, _, after := r.operation(n); ok && after && n != except {
			if _, tuple := r.info.TypeOf(call).(*types.Tuple); !tuple {
				r.insert(n.Pos(), fmt.Sprintf("after__(%d, ", r.point(n, "after "+name)))
				r.insert(n.End(), ")")
			}
		}
	})
}

// inspectShallow visits the nodes of a statement that are not in a nested block or a go statement.
func inspectShallow(s ast.Node, visit func(ast.Node)) {
	ast.Inspect(s, func(n ast.Node) bool {
		if _, block := n.(*ast.BlockStmt); block || n == nil {
			return false
		}
		visit(n)
		_, starts := n.(*ast.GoStmt)
		return !starts
	})
}
