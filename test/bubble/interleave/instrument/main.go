// Command instrument writes an overlay for "go build -overlay", in which the given packages reach a
// syncpoint.Point around each synchronization operation. It keeps all line numbers.
//
//	instrument DIR PACKAGE...
//
// It writes DIR/overlay.json and the files that it names, and nothing else. A rewritten package
// depends only on its own source, so the build cache works as usual. Files that need a build tag
// stay as they are.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// listedPackage is a part of the output of "go list -json".
type listedPackage struct {
	ImportPath, Dir, Export string
	GoFiles                 []string
	DepOnly                 bool
	Module                  struct{ Path string }
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: instrument DIR PACKAGE...")
	}
	if err := writeOverlay(os.Args[1], os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}

func writeOverlay(dir string, patterns []string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	fset, replace, points := token.NewFileSet(), map[string]string{}, 0
	targets, imports, err := list(fset, patterns...)
	if err != nil {
		return err
	}
	for _, p := range targets {
		sources := map[string][]byte{}
		for _, name := range p.GoFiles {
			if sources[name], err = os.ReadFile(filepath.Join(p.Dir, name)); err != nil {
				return err
			}
		}
		relative := strings.TrimPrefix(p.ImportPath, p.Module.Path+"/")
		files, names, err := rewritePackage(fset, imports, relative, sources)
		if err != nil {
			return err
		}
		points += len(names)
		for name, text := range files {
			to := filepath.Join(dir, strings.ReplaceAll(relative, "/", "_")+"_"+name+".txt")
			if err := os.WriteFile(to, text, 0o644); err != nil {
				return err
			}
			replace[filepath.Join(p.Dir, name)] = to
		}
	}
	fmt.Printf("instrumented %d points in %d packages\n", points, len(targets))
	overlay, err := json.Marshal(map[string]any{"Replace": replace})
	return errors.Join(err, os.WriteFile(filepath.Join(dir, "overlay.json"), overlay, 0o644))
}

// list returns the packages that match the patterns, and an importer of their dependencies.
func list(fset *token.FileSet, patterns ...string) ([]listedPackage, types.Importer, error) {
	args := []string{"list", "-export", "-deps", "-json"}
	cmd := exec.Command("go", append(args, patterns...)...)
	cmd.Stderr = os.Stderr
	text, err := cmd.Output()
	if err != nil {
		return nil, nil, fmt.Errorf("go list: %w", err)
	}
	var targets []listedPackage
	exports := map[string]string{}
	for d := json.NewDecoder(bytes.NewReader(text)); d.More(); {
		var p listedPackage
		if err := d.Decode(&p); err != nil {
			return nil, nil, err
		}
		if exports[p.ImportPath] = p.Export; !p.DepOnly {
			targets = append(targets, p)
		}
	}
	return targets, importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(exports[path])
	}), nil
}
