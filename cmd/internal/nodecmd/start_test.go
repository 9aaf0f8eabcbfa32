package nodecmd

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/server"
)

// durations returns the names of the duration flags.
func durations(fs *pflag.FlagSet) []string {
	var names []string
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Value.Type() == "duration" {
			names = append(names, f.Name)
		}
	})
	return names
}

// configure parses and validates the arguments of start, without starting a node.
func configure(t *testing.T, args ...string) error {
	t.Helper()
	f, fs := &flags{}, pflag.NewFlagSet("start", pflag.ContinueOnError)
	f.register(fs)
	if err := fs.Parse(append([]string{"--data", "d"}, args...)); err != nil {
		t.Fatal(err)
	}
	_, err := f.config(fs, io.Discard)
	return err
}

// A flag set to 0 must not silently select the default.
func TestZeroNeverSilentlySelectsTheDefault(t *testing.T) {
	t.Parallel()
	var logs strings.Builder
	with := func(args ...string) (string, error) {
		logs.Reset()
		f, fs := &flags{}, pflag.NewFlagSet("start", pflag.ContinueOnError)
		f.register(fs)
		if err := fs.Parse(append([]string{"--data", "d"}, args...)); err != nil {
			return "", err
		}
		c, err := f.config(fs, &logs)
		c.Logger = nil
		return fmt.Sprintf("%+v", c), err
	}
	usual, err := with()
	if err != nil {
		t.Fatal(err)
	}
	fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
	(&flags{}).register(fs)
	fs.VisitAll(func(f *pflag.Flag) {
		if f.DefValue == "0" || f.DefValue == "false" {
			return
		}
		got, err := with("--" + f.Name + "=0")
		if err == nil && got == usual && !strings.Contains(logs.String(), "--"+f.Name) {
			t.Errorf("--%s=0 silently selects the default, %s", f.Name, f.DefValue)
		}
	})
}

func TestNaNIsNotASize(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"", "-1", "NaN", "NaNMiB", "Inf", "1XB", "MiB", "99999999999GiB"} {
		var s size
		if err := s.Set(text); err == nil {
			t.Errorf("%q is %d bytes", text, s)
		}
	}
}

// Not parallel: it sets the environment.
func TestZeroDurationIsRejected(t *testing.T) {
	if err := configure(t); err != nil {
		t.Fatalf("the defaults are rejected: %v", err)
	}
	fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
	(&flags{}).register(fs)
	names := durations(fs)
	if len(names) < 4 {
		t.Fatalf("only %v take a duration", names)
	}
	for _, name := range names {
		want := "--" + name + " must not be 0"
		for _, zero := range []string{"0s", "0", "-0s"} {
			if err := configure(t, "--"+name+"="+zero); !mentions(err, want) {
				t.Errorf("--%s=%s: %v", name, zero, err)
			}
		}
		t.Run(name, func(t *testing.T) {
			t.Setenv(envName(name), "0s")
			if err := configure(t); !mentions(err, want) {
				t.Errorf("%s=0s: %v", envName(name), err)
			}
			// The flag wins over the environment.
			if err := configure(t, "--"+name+"="+fs.Lookup(name).DefValue); err != nil {
				t.Errorf("explicit default value: %v", err)
			}
		})
	}
	err := configure(t, "--support-duration=0s", "--gc-window=0")
	if !mentions(err, "--support-duration must not be 0") || !mentions(err, "--gc-window must not be 0") {
		t.Errorf("two invalid flags: %v", err)
	}
}

func TestPlacementFlagsAreCrossValidated(t *testing.T) {
	t.Parallel()
	for text, args := range map[string][]string{
		"--dead-after is 1s":             {"--dead-after=1s"},
		"--merge-below is 41943040":      {"--merge-below=40MiB"},
		"--merge-below is 1048576":       {"--range-size=1MiB", "--merge-below=1MiB"},
		"--max-peers is 2":               {"--max-peers=2"},
		"--max-loaded-replicas is 0":     {"--max-loaded-replicas=0"},
		"--merge-after is -1s":           {"--merge-after=-1s"},
		"--load-split-ops is 0":          {"--load-split-ops=0"},
		"--load-split-cpu must not be 0": {"--load-split-cpu=0"},
		"--replication is 4; it must":    {"--replication=4"},
	} {
		if err := configure(t, args...); !mentions(err, text) {
			t.Errorf("%q: %v", args, err)
		}
	}
	for _, args := range [][]string{
		{"--range-size=1MiB"}, // the default merge threshold scales with the range size
		{"--range-size=1MiB", "--merge-below=512KiB"},
		{"--merge-below=0"},
		{"--load-split-cpu=-1s", "--load-split-ops=-1"},
		{"--dead-after=6s"},
	} {
		if err := configure(t, args...); err != nil {
			t.Errorf("%q: %v", args, err)
		}
	}
}

func TestDefaultMergeThresholdFollowsRangeSize(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]int64{
		"": 16 << 20, "--range-size=1MiB": 256 << 10, "--range-size=1GiB": 16 << 20,
		"--merge-below=0": 0, "--merge-below=1MiB": 1 << 20,
	} {
		f, fs := &flags{}, pflag.NewFlagSet("start", pflag.ContinueOnError)
		f.register(fs)
		if err := fs.Parse([]string{"--data", "d", text}); err != nil {
			t.Fatal(err)
		}
		c, err := f.config(fs, io.Discard)
		if err != nil || c.MergeBelow != want {
			t.Errorf("%q: %d, %v; want %d", text, c.MergeBelow, err, want)
		}
	}
}

func mentions(err error, text string) bool {
	return err != nil && strings.Contains(err.Error(), text)
}

func TestTheBannerShowsTheSchemeThatTheHTTPPortServes(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		cfg  server.Config
		want string
	}{
		{server.Config{}, " http://node:7081 "},
		{server.Config{Certs: "certs"}, " https://node:7081 "},
		{server.Config{Certs: "certs", OpenHTTP: true}, " http://node:7081 "},
	} {
		if got := startBlock(server.Info{HTTP: "node:7081"}, &c.cfg); !strings.Contains(got, c.want) {
			t.Errorf("the banner lacks %q:\n%s", c.want, got)
		}
	}
}
