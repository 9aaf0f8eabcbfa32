package apipb

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
)

var record = flag.String("record", "", "record flotilla.proto as that of the release with this commit")

// releasedDir holds the declarations of the previous release. Never regenerate a file.
const releasedDir = "testdata/released"

// Applications generate their stubs from a released flotilla.proto, or send its JSON names.
func TestDeclarationsOfThePreviousReleaseAreUnchanged(t *testing.T) {
	t.Parallel()
	file := (&ReadRequest{}).ProtoReflect().Descriptor().ParentFile()
	current := append(methods(file.Services()), declarations(file.Messages(), file.Enums())...)
	if *record != "" {
		path := filepath.Join(releasedDir, *record+".txt")
		if err := os.WriteFile(path, []byte(strings.Join(current, "")), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	releases, err := filepath.Glob(releasedDir + "/*.txt")
	if len(releases) == 0 {
		t.Fatalf("no release is recorded: %v", err)
	}
	for _, path := range releases {
		released, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(released)) {
			if !slices.Contains(current, line) {
				t.Errorf("%s: changed or removed: %s", path, line)
			}
		}
	}
}

// methods returns a line for each method.
func methods(services protoreflect.ServiceDescriptors) (lines []string) {
	for i := range services.Len() {
		for j := range services.Get(i).Methods().Len() {
			m := services.Get(i).Methods().Get(j)
			lines = append(lines, fmt.Sprintf("rpc %s %s stream=%t %s stream=%t\n", m.FullName(),
				m.Input().FullName(), m.IsStreamingClient(), m.Output().FullName(), m.IsStreamingServer()))
		}
	}
	return lines
}

// declarations returns a line for each enum value, message and field, including nested ones.
func declarations(
	messages protoreflect.MessageDescriptors, enums protoreflect.EnumDescriptors,
) (lines []string) {
	for i := range enums.Len() {
		for j := range enums.Get(i).Values().Len() {
			v := enums.Get(i).Values().Get(j)
			lines = append(lines, fmt.Sprintln("enum", v.Parent().FullName(), v.Name(), v.Number()))
		}
	}
	for i := range messages.Len() {
		m := messages.Get(i)
		lines = append(lines, fmt.Sprintln("message", m.FullName()))
		for j := range m.Fields().Len() {
			f := m.Fields().Get(j)
			words := []any{"field", f.FullName(), f.Number(), f.JSONName(), f.Cardinality(), f.Kind()}
			for _, d := range []protoreflect.Descriptor{f.Message(), f.Enum(), f.ContainingOneof()} {
				if d != nil {
					words = append(words, d.FullName())
				}
			}
			lines = append(lines, fmt.Sprintln(words...))
		}
		lines = append(lines, declarations(m.Messages(), m.Enums())...)
	}
	return lines
}
