//go:build ignore

// Apicheck compares the API of the public packages with that of the previous release, and fails on
// any incompatible change that is not listed. Run it from the module root:
//
//	go run -modfile=tools/tools.mod tools/apicheck/main.go
//
// With -write DIR -release COMMIT, it records the API of the module in DIR instead. Do this once
// per release, and delete the record of the one before.
//
// The build tag keeps this file and its imports out of the main module.
package main

import (
	"bytes"
	"compress/gzip"
	"errors"
	"flag"
	"fmt"
	"go/token"
	"go/types"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/gcexportdata"
	"golang.org/x/tools/go/packages"
)

// released contains a directory per release, with each package's compressed export data.
const released = "tools/apicheck/released"

// breaks lists the incompatible changes that the changelog announces, as this tool prints them.
var breaks = []string{
	"(*Client).Do: removed", "(*Client).Settle: removed", "(*Client).SettleSession: removed",
	"(*Client).WatchRows: removed", "(*Client).WatchRowsWithPrevious: removed",
	"OldestScanHold: removed", "ScanHolds: removed",
	"WithStrictBounds: removed",
	"After: changed from func(Version) WatchOption to func(Position) WatchOption",
}

// publicPackages returns the packages with a stable API: the client, its test server and recipes,
// the messages that client.Client.Admin exposes, and the stubs of the public API.
func publicPackages() []string {
	return []string{
		"./client", "./client/clienttest", "./client/recipes", "./proto/adminpb", "./proto/metapb",
		"./proto/apipb",
	}
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("apicheck: ")
	write := flag.String("write", "", "record the API of the module in this directory")
	release := flag.String("release", "", "commit of the release to record with -write")
	flag.Parse()
	if (*write == "") != (*release == "") {
		log.Fatal("-write and -release must be used together")
	}
	do := check
	if *write != "" {
		do = func() error { return save(*write, *release) }
	}
	if err := do(); err != nil {
		log.Fatal(err)
	}
}

// load type-checks the public packages of the module in dir.
func load(dir string) (*token.FileSet, []*types.Package, error) {
	fset := token.NewFileSet()
	found, err := packages.Load(&packages.Config{
		Mode: packages.NeedName | packages.NeedTypes | packages.NeedImports | packages.NeedDeps,
		Dir:  dir, Fset: fset,
	}, publicPackages()...)
	if err != nil {
		return nil, nil, err
	}
	var all []*types.Package
	for _, p := range found {
		for _, e := range p.Errors {
			err = errors.Join(err, e)
		}
		all = append(all, p.Types)
	}
	return fset, all, err
}

// file returns the path of a package's recorded API.
func file(release, path string) string {
	return filepath.Join(released, release, strings.ReplaceAll(path, "/", "-")+".gz")
}

func save(dir, release string) error {
	if err := os.MkdirAll(filepath.Join(released, release), 0o755); err != nil {
		return err
	}
	fset, all, err := load(dir)
	if err != nil {
		return err
	}
	for _, p := range all {
		var out bytes.Buffer
		z := gzip.NewWriter(&out)
		if err := errors.Join(gcexportdata.Write(z, fset, p), z.Close()); err != nil {
			return err
		}
		if err := os.WriteFile(file(release, p.Path()), out.Bytes(), 0o644); err != nil {
			return err
		}
	}
	return nil
}

func read(release, path string) (*types.Package, error) {
	f, err := os.Open(file(release, path))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		return nil, err
	}
	return gcexportdata.Read(z, token.NewFileSet(), map[string]*types.Package{}, path)
}

func check() error {
	_, current, err := load(".")
	if err != nil {
		return err
	}
	releases, err := os.ReadDir(released)
	for _, r := range releases {
		err = errors.Join(err, compare(r.Name(), current))
	}
	return err
}

// compare checks the current packages against one release.
func compare(release string, current []*types.Package) error {
	broken, compared := 0, 0
	for _, p := range current {
		before, err := read(release, p.Path())
		if errors.Is(err, fs.ErrNotExist) {
			continue // the package is newer than the release
		}
		if err != nil {
			return fmt.Errorf("read the API of %s in release %s: %w", p.Path(), release, err)
		}
		compared++
		for _, change := range apidiff.Changes(before, p).Changes {
			if !change.Compatible && !slices.Contains(breaks, change.Message) {
				broken++
				log.Printf("%s: %s", p.Path(), change.Message)
			}
		}
	}
	if broken > 0 {
		return fmt.Errorf("%d changes are incompatible with release %s: keep the old API, or add each to the changelog and to breaks in tools/apicheck",
			broken, release)
	}
	if recorded, err := os.ReadDir(filepath.Join(released, release)); len(recorded) != compared {
		return errors.Join(err, fmt.Errorf("a package from release %s is missing", release))
	}
	return nil
}
