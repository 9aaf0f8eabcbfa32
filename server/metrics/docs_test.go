package metrics

import (
	"flag"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/flotilla-kv/flotilla/test/doctable"
)

var update = flag.Bool("update", false, "regenerate the tables in docs/reference/metrics.md")

const metricsPage = "../../docs/reference/metrics.md"

// explained is a metric as declared in the source.
type explained struct {
	name, kind, help string
	labels           []string
}

// The page is generated from the source, not from a running node, because most metrics with labels
// appear only once they have data.
func TestEveryMetricIsDocumented(t *testing.T) {
	t.Parallel()
	var rows []doctable.Row
	for _, m := range explainedMetrics(t) {
		rows = append(rows, doctable.Row{Name: m.name, Cells: []string{
			"`" + m.name + "`", m.kind, strings.Join(m.labels, ", "), m.help,
		}})
	}
	doctable.Check(t, metricsPage, "metrics", rows, *update)

	text, err := os.ReadFile(metricsPage)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range regexp.MustCompile(`flotilla_\w+\*?`).FindAllString(string(text), -1) {
		if !strings.HasSuffix(name, "*") && !slices.ContainsFunc(rows, func(r doctable.Row) bool {
			return name == r.Name || name == r.Name+"_bucket"
		}) {
			t.Errorf("%s mentions %s, which does not exist", metricsPage, name)
		}
	}
}

// Dashboards and alerts depend on the names, types and labels of the previous release.
func TestMetricsOfThePreviousReleaseAreStillServed(t *testing.T) {
	t.Parallel()
	served := map[string]bool{}
	for _, m := range explainedMetrics(t) {
		slices.Sort(m.labels)
		served[strings.TrimSpace(m.name+" "+m.kind+" "+strings.Join(m.labels, ","))] = true
	}
	released, err := os.ReadFile("testdata/released-metrics.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(released)) {
		if line = strings.TrimSpace(line); !served[line] {
			t.Errorf("%s: no longer served, or its type or labels changed", line)
		}
	}
}

// The descriptions of the standard Go metrics are not generated, because the built-in ones change
// with the Go version.
func TestEveryProcessMetricIsDocumented(t *testing.T) {
	reg := prometheus.NewRegistry()
	reg.MustRegister(ProcessCollectors()...)
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var rows []doctable.Row
	linux := false
	for _, f := range families {
		linux = linux || f.GetName() == "process_open_fds"
		if strings.HasPrefix(f.GetName(), "go_memstats_") {
			continue // the page refers to Go's documentation
		}
		rows = append(rows, doctable.Row{Name: f.GetName(), Cells: []string{
			"`" + f.GetName() + "`", strings.ToLower(f.GetType().String()),
		}})
	}
	if !linux {
		t.Skip("this system has fewer process metrics than Linux")
	}
	doctable.Check(t, metricsPage, "process", rows, *update)
}

// explainedMetrics finds every call to an Emitter method in the server packages.
func explainedMetrics(t *testing.T) []explained {
	t.Helper()
	var files []string
	for _, pattern := range []string{"../*.go", "../*/*.go", "../internal/*/*.go"} {
		matches, _ := filepath.Glob(pattern)
		files = append(files, matches...)
	}
	r := metricsReader{t: t, fset: token.NewFileSet()}
	for _, f := range files {
		if strings.HasSuffix(f, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(r.fset, f, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range file.Decls {
			if f, ok := d.(*ast.FuncDecl); ok && usesMetrics(file) {
				r.function(f)
			}
		}
	}
	if len(r.found) < 100 {
		t.Fatalf("only %d metrics found", len(r.found))
	}
	return r.found
}

type metricsReader struct {
	t     *testing.T
	fset  *token.FileSet
	found []explained
}

// makes matches the Prometheus constructors. Only Emitter may call them, or the page would miss a
// metric.
var makes = regexp.MustCompile(`^(Must)?New(Const|Gauge|Counter|Histogram|Summary|Untyped|Desc|Lazy)`)

func (r *metricsReader) function(f *ast.FuncDecl) {
	own := slices.Contains([]string{"Gauge", "Flag", "Counter", "Histogram", "emit", "desc"}, f.Name.Name)
	calls := map[*ast.SelectorExpr]bool{}
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.CallExpr:
			if s, ok := n.Fun.(*ast.SelectorExpr); ok && !own {
				calls[s] = r.call(f, s.Sel.Name, n)
			}
		case *ast.SelectorExpr:
			hidden := slices.Contains([]string{"Gauge", "Flag", "Counter", "Histogram"}, n.Sel.Name) &&
				!calls[n] || n.Sel.Name == "emit" || makes.MatchString(n.Sel.Name)
			if hidden && !own {
				r.t.Errorf("%v: this may create a metric that is missing from %s: call the emitter's Gauge, Flag, Counter or Histogram", r.fset.Position(n.Pos()), metricsPage)
			}
		}
		return true
	})
}

// call records the metric that a call to an Emitter method emits.
func (r *metricsReader) call(f *ast.FuncDecl, method string, c *ast.CallExpr) bool {
	m := explained{kind: "gauge"}
	suffix := ""
	switch method {
	case "Gauge", "Flag":
	case "Counter":
		m.kind, suffix = "counter", "_total"
	case "Histogram":
		m.kind = "histogram"
	default:
		return false
	}
	m.name, m.help = "flotilla_"+r.text(c.Args[0])+suffix, r.text(c.Args[1])
	for _, l := range c.Args[3:] {
		m.labels = append(m.labels, r.label(f, l))
	}
	if !strings.HasSuffix(m.help, ".") {
		r.t.Errorf("%s: %q is not a sentence", m.name, m.help)
	}
	if slices.ContainsFunc(r.found, func(o explained) bool { return o.name == m.name }) {
		r.t.Errorf("%v: %s is emitted in two places", r.fset.Position(c.Pos()), m.name)
	}
	r.found = append(r.found, m)
	return true
}

// text returns the value of a string literal.
func (r *metricsReader) text(x ast.Expr) string {
	switch x := x.(type) {
	case *ast.KeyValueExpr:
		return r.text(x.Value)
	case *ast.BasicLit:
		if s, err := strconv.Unquote(x.Value); err == nil {
			return s
		}
	}
	r.t.Errorf("%v: metric names, descriptions and label names must be literals",
		r.fset.Position(x.Pos()))
	return ""
}

// label returns the name of a label that is a literal or a local variable.
func (r *metricsReader) label(f *ast.FuncDecl, x ast.Expr) (name string) {
	switch x := x.(type) {
	case *ast.CompositeLit:
		return r.text(x.Elts[0])
	case *ast.Ident:
		ast.Inspect(f, func(n ast.Node) bool {
			if a, ok := n.(*ast.AssignStmt); ok && len(a.Lhs) == 1 {
				if v, ok := a.Lhs[0].(*ast.Ident); ok && v.Name == x.Name {
					name = r.label(f, a.Rhs[0])
				}
			}
			return true
		})
	}
	if name == "" {
		r.t.Errorf("%v: cannot determine the label name", r.fset.Position(x.Pos()))
	}
	return name
}

// usesMetrics reports whether a file can create metrics.
func usesMetrics(f *ast.File) bool {
	return f.Name.Name == "metrics" || slices.ContainsFunc(f.Imports, func(i *ast.ImportSpec) bool {
		return strings.Contains(i.Path.Value, "prometheus") || strings.Contains(i.Path.Value, "server/metrics")
	})
}
