package consolecmd

import (
	"bufio"
	"io"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/console"
)

func TestInvalidAddressesAreUsageErrors(t *testing.T) {
	for want, f := range map[string]Flags{
		"is not a port": {address: "127.0.0.1", port: 70000},
		"not both":      {address: "127.0.0.1:1", port: 2},
		"ssh -L":        {address: "192.0.2.1"},
	} {
		if _, err := f.Listen(); cli.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: got %v, want %q", f, err, want)
		}
	}
}

func TestEnterPrintsAnotherURL(t *testing.T) {
	f := Flags{address: "localhost", noOpen: true}
	ln, err := f.Listen()
	if err != nil {
		t.Fatal(err)
	}
	output, stdout := io.Pipe()
	a := &cli.App{Stdin: strings.NewReader("\n"), Stdout: stdout, Stderr: io.Discard}
	done := make(chan error)
	s := console.New(console.Config{Client: &client.Client{}})
	go func() { done <- f.Serve(t.Context(), a, s, ln, "/") }()
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	lines := bufio.NewReader(output)
	first, _ := lines.ReadString('\n')
	second, _ := lines.ReadString('\n')
	if prefix := "http://" + ln.Addr().String() + "/?token="; first == second ||
		!strings.HasPrefix(first, prefix) || !strings.HasPrefix(second, prefix) {
		t.Errorf("got %q and %q", first, second)
	}
}
