//go:build ignore

// Protogen compiles the module's .proto files and runs the protobuf and gRPC plugins on them. It
// replaces protoc, so that code generation needs only Go modules. Run it from the module root:
//
//	go run -modfile=tools/tools.mod tools/protogen/*.go [-check]
//
// It also writes the OpenAPI description of the public API (openapi.go).
//
// With -check, it writes nothing and fails if a generated file is out of date.
//
// The build tag keeps this file and its imports out of the main module.
package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/bufbuild/protocompile"
	"github.com/bufbuild/protocompile/linker"
	"github.com/bufbuild/protocompile/protoutil"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/pluginpb"
)

// parameter makes the plugins write each file next to its source.
const parameter = "paths=source_relative"

func main() {
	log.SetFlags(0)
	log.SetPrefix("protogen: ")
	check := flag.Bool("check", false, "write nothing; fail if a file would change")
	flag.Parse()
	if err := run(*check); err != nil {
		log.Fatal(err)
	}
}

// run generates all files, and either writes them or compares them with those on disk.
func run(check bool) error {
	sources, err := protoFiles("proto")
	if err != nil {
		return err
	}
	request, files, err := compile(sources)
	if err != nil {
		return err
	}
	want := map[string]string{}
	if want[apiTarget], err = openAPI(files.FindFileByPath(apiSource)); err != nil {
		return err
	}
	for _, plugin := range []string{
		"google.golang.org/protobuf/cmd/protoc-gen-go", "google.golang.org/grpc/cmd/protoc-gen-go-grpc",
	} {
		if err := generate(plugin, request, want); err != nil {
			return err
		}
	}
	var stale []string
	for name, content := range want {
		have, err := os.ReadFile(name)
		if err == nil && string(have) == content {
			continue
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		stale = append(stale, name)
		if check {
			continue
		}
		if err := os.WriteFile(name, []byte(content), 0o644); err != nil {
			return err
		}
	}
	orphans, err := orphaned("proto", want)
	if err != nil {
		return err
	}
	return report(check, stale, orphans)
}

// report logs the changed files. In check mode, any change is an error.
func report(check bool, stale, orphans []string) error {
	slices.Sort(stale)
	for _, name := range orphans {
		return fmt.Errorf("%s has no corresponding .proto file: remove it", name)
	}
	switch {
	case check && len(stale) > 0:
		return fmt.Errorf("not up to date (run make generate): %s", strings.Join(stale, ", "))
	case check:
		log.Print("generated files are up to date")
	default:
		for _, name := range stale {
			log.Print("wrote ", name)
		}
	}
	return nil
}

// protoFiles lists the .proto files under dir.
func protoFiles(dir string) ([]string, error) {
	return find(dir, func(name string) bool { return strings.HasSuffix(name, ".proto") })
}

// orphaned lists the .pb.go files under dir that are not in want.
func orphaned(dir string, want map[string]string) ([]string, error) {
	return find(dir, func(name string) bool {
		_, wanted := want[name]
		return strings.HasSuffix(name, ".pb.go") && !wanted
	})
}

// find returns the sorted, slash-separated paths of the matching files under dir.
func find(dir string, match func(string) bool) ([]string, error) {
	var found []string
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		if name := filepath.ToSlash(path); match(name) {
			found = append(found, name)
		}
		return nil
	})
	slices.Sort(found)
	return found, err
}

// compile returns the request that protoc would send to a plugin. It omits the compiler version,
// which would only cause churn in the generated files.
func compile(sources []string) (*pluginpb.CodeGeneratorRequest, linker.Files, error) {
	compiler := protocompile.Compiler{
		Resolver:       protocompile.WithStandardImports(&protocompile.SourceResolver{}),
		SourceInfoMode: protocompile.SourceInfoStandard,
	}
	files, err := compiler.Compile(context.Background(), sources...)
	if err != nil {
		return nil, nil, err
	}
	request := &pluginpb.CodeGeneratorRequest{
		FileToGenerate: sources,
		Parameter:      proto.String(parameter),
	}
	seen := map[string]bool{}
	for _, file := range files {
		request.ProtoFile = withImports(file, seen, request.ProtoFile)
	}
	return request, files, nil
}

// withImports appends the descriptors of file's imports, followed by its own.
func withImports(file linker.File, seen map[string]bool,
	to []*descriptorpb.FileDescriptorProto) []*descriptorpb.FileDescriptorProto {
	if seen[file.Path()] {
		return to
	}
	seen[file.Path()] = true
	imports := file.Imports()
	for i := range imports.Len() {
		to = withImports(file.FindImportByPath(imports.Get(i).Path()), seen, to)
	}
	return append(to, protoutil.ProtoFromFileDescriptor(protoreflect.FileDescriptor(file)))
}

// generate runs a plugin and adds its output to want, keyed by file name.
func generate(plugin string, request *pluginpb.CodeGeneratorRequest, want map[string]string) error {
	in, err := proto.Marshal(request)
	if err != nil {
		return err
	}
	var out, stderr bytes.Buffer
	cmd := exec.Command("go", "run", "-modfile=tools/tools.mod", plugin)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(in), &out, &stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: %w: %s", plugin, err, stderr.String())
	}
	var response pluginpb.CodeGeneratorResponse
	if err := proto.Unmarshal(out.Bytes(), &response); err != nil {
		return fmt.Errorf("%s: %w", plugin, err)
	}
	if response.Error != nil {
		return fmt.Errorf("%s: %s", plugin, response.GetError())
	}
	for _, f := range response.GetFile() {
		want[f.GetName()] = f.GetContent()
	}
	return nil
}
