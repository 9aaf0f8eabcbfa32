package lint

import (
	"bytes"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

const modulePath = "github.com/flotilla-kv/flotilla"

// Violation is a breach of a rule at one line.
type Violation struct {
	File    string // slash-separated, relative to the module root
	Line    int
	Rule    string
	Message string
}

// String formats the violation like a compiler error.
func (v Violation) String() string {
	return fmt.Sprintf("%s:%d: %s: %s", v.File, v.Line, v.Rule, v.Message)
}

// source is a parsed Go file.
type source struct {
	path      string // slash-separated, relative to the module root
	dir       string // the package's path within the module
	test      bool
	generated bool
	fset      *token.FileSet
	ast       *ast.File
	lines     []string
	allows    []*allow
	pkg       *pkg
	found     *[]Violation
}

// pkg holds the Go files in one directory.
type pkg struct {
	dir    string
	files  []*source
	module *module
}

// module holds all files to check.
type module struct {
	root     string
	packages []*pkg // sorted by directory
	byDir    map[string]*pkg
	texts    map[string]string // contents of every text file, by path
	methods  map[string]bool   // names of the methods of all interfaces
}

// allow is a lint:allow exception.
type allow struct {
	line int // the line of the comment
	to   int // the line that it applies to
	rule string
	why  string
	used bool
}

// skipped reports whether to ignore directories with this name.
func skipped(name string) bool {
	return name != "." && strings.HasPrefix(name, ".") && name != ".ci" ||
		name == "bin" || name == "testdata" || name == "vendor" || name == "node_modules"
}

// load reads the module at root.
func load(root string) (*module, error) {
	m := &module{root: root, byDir: map[string]*pkg{}, texts: map[string]string{}}
	err := filepath.WalkDir(root, func(file string, d fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil // removed during the walk
		}
		if err != nil {
			return err
		}
		if d.IsDir() {
			if skipped(d.Name()) && file != root {
				return filepath.SkipDir
			}
			return nil
		}
		relative, err := filepath.Rel(root, file)
		if err != nil || !d.Type().IsRegular() || relative == ".git" {
			// .git is a file in a linked worktree
			return err
		}
		return m.read(file, filepath.ToSlash(relative))
	})
	if err != nil {
		return nil, err
	}
	for _, p := range m.byDir {
		m.packages = append(m.packages, p)
	}
	slices.SortFunc(m.packages, func(a, b *pkg) int { return strings.Compare(a.dir, b.dir) })
	return m, nil
}

// read adds a file to the module.
func (m *module) read(file, relative string) error {
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if bytes.IndexByte(text, 0) >= 0 {
		return nil // binary file
	}
	m.texts[relative] = string(text)
	if path.Ext(relative) != ".go" {
		return nil
	}
	return m.add(relative, string(text))
}

// add parses a Go file and adds it to its package.
func (m *module) add(relative, text string) error {
	s := &source{
		path:  relative,
		dir:   path.Dir(relative),
		test:  strings.HasSuffix(relative, "_test.go"),
		fset:  token.NewFileSet(),
		lines: strings.Split(strings.TrimSuffix(text, "\n"), "\n"),
	}
	var err error
	s.ast, err = parser.ParseFile(s.fset, relative, text, parser.ParseComments)
	if err != nil {
		return err
	}
	s.generated = ast.IsGenerated(s.ast)
	if m.byDir[s.dir] == nil {
		m.byDir[s.dir] = &pkg{dir: s.dir, module: m}
	}
	s.pkg = m.byDir[s.dir]
	s.pkg.files = append(s.pkg.files, s)
	m.collectMethods(s)
	s.collectAllows()
	return nil
}

// collectMethods records the method names of the file's interfaces.
func (m *module) collectMethods(s *source) {
	if m.methods == nil {
		m.methods = map[string]bool{}
	}
	for n := range ast.Preorder(s.ast) {
		if i, ok := n.(*ast.InterfaceType); ok && !s.test {
			for _, method := range i.Methods.List {
				for _, name := range method.Names {
					m.methods[name.Name] = true
				}
			}
		}
	}
}

// collectAllows parses the exceptions. A trailing comment applies to its own line, and a comment on
// a separate line applies to the first line after its comment group.
func (s *source) collectAllows() {
	for _, group := range s.ast.Comments {
		for _, c := range group.List {
			rest, ok := strings.CutPrefix(c.Text, "//lint:allow ")
			if !ok {
				continue
			}
			rule, why, _ := strings.Cut(strings.TrimSpace(rest), " ")
			at := s.fset.Position(c.Pos())
			to := at.Line
			if strings.TrimSpace(s.lines[at.Line-1][:at.Column-1]) == "" {
				to = s.fset.Position(group.End()).Line + 1
			}
			s.allows = append(s.allows, &allow{line: at.Line, to: to, rule: rule, why: why})
		}
	}
}

func (s *source) line(pos token.Pos) int { return s.fset.Position(pos).Line }

// report records a violation unless an exception suppresses it.
func (s *source) report(rule string, line int, format string, args ...any) {
	for _, a := range s.allows {
		if a.rule == rule && a.to == line {
			a.used = true
			return
		}
	}
	*s.found = append(*s.found, Violation{s.path, line, rule, fmt.Sprintf(format, args...)})
}

// importName returns the file's local name for an import path, or "" if it is not imported.
func (s *source) importName(importPath string) string {
	for _, i := range s.ast.Imports {
		if strings.Trim(i.Path.Value, `"`) != importPath {
			continue
		}
		if i.Name != nil {
			return i.Name.Name
		}
		base := path.Base(importPath)
		if len(base) > 1 && base[0] == 'v' && strings.Trim(base[1:], "0123456789") == "" {
			base = path.Base(path.Dir(importPath))
		}
		return base
	}
	return ""
}
