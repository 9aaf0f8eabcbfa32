package nodecmd

import (
	"io"
	"reflect"
	"testing"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/server"
)

// Test nodes start from server.DefaultConfig, so no flag may have a default of its own.
func TestFlagsDefaultToTheDefaultConfig(t *testing.T) {
	t.Parallel()
	f, fs := &flags{}, pflag.NewFlagSet("start", pflag.ContinueOnError)
	f.register(fs)
	if err := fs.Parse([]string{"--data", "d"}); err != nil {
		t.Fatal(err)
	}
	got, err := f.config(fs, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	want := server.DefaultConfig()
	want.Data, want.Version, want.Commit = got.Data, got.Version, got.Commit
	fitMemory(&want, fs, lowerLimit(0, softLimit()))
	for field, value := range reflect.ValueOf(got).Fields() {
		if !field.IsExported() || !value.CanInt() && !value.CanUint() && !value.CanFloat() &&
			value.Kind() != reflect.Bool && value.Kind() != reflect.String {
			continue
		}
		if other := reflect.ValueOf(want).FieldByIndex(field.Index); !value.Equal(other) {
			t.Errorf("the flags set %s to %v, but its default is %v", field.Name, value, other)
		}
	}
}
