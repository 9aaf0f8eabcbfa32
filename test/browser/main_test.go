// Package browser tests the console in headless Chromium, against real nodes and the real command.
//
// The tests share one browser, and one cluster unless they damage it. A test fails if its page logs
// an error, violates the content security policy or contacts another origin.
package browser

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var (
	screenshots = flag.String("screenshots", "", "save screenshots in this directory, in both themes and at two widths")
	binaries    = flag.String("bin", "", "directory of the binaries (default: build them)")
)

// shared holds what would take too long to start for each test.
var shared struct {
	browser context.Context

	once     sync.Once
	cluster  *testcluster.Cluster
	cleanups []func()
}

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(run(m))
}

func run(m *testing.M) int {
	path := findBrowser()
	if path == "" {
		const cause = "no browser: install Chromium, or set FLOTILLA_BROWSER to its path"
		if os.Getenv("FLOTILLA_REQUIRE_BROWSER") != "" {
			fmt.Println("browser tests: FAILED:", cause)
			return 1
		}
		fmt.Println("browser tests: SKIPPED:", cause)
		return 0
	}
	defer testcluster.RemoveBuilds()
	if err := buildBinaries(); err != nil {
		fmt.Println(err)
		return 1
	}
	home, err := os.MkdirTemp("", "flotilla-browser-")
	if err != nil {
		fmt.Println(err)
		return 1
	}
	defer os.RemoveAll(home)
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), browserOptions(path, home)...)
	defer cancel()
	// The driver logs every event that is newer than its copy of the protocol.
	shared.browser, _ = chromedp.NewContext(ctx, chromedp.WithErrorf(func(string, ...any) {}))
	if err := chromedp.Do(shared.browser); err != nil {
		fmt.Printf("cannot start %s: %v\n", path, err)
		return 1
	}
	defer func() {
		_ = chromedp.Cancel(shared.browser) // the deferred cancel kills it otherwise
		for _, cleanup := range slices.Backward(shared.cleanups) {
			cleanup()
		}
	}()
	return m.Run()
}

// buildBinaries sets -bin, unless it was given. It builds in the main module, because this one
// lacks the commands' dependencies.
func buildBinaries() (err error) {
	if *binaries != "" {
		return nil
	}
	*binaries, err = testcluster.Build("browser", func(dir string) error {
		cmd := exec.Command("go", "-C", "../..", "build", "-ldflags=-w", "-o", dir,
			"./cmd/flotilla", "./cmd/flotilla-node", "./cmd/flotilla-loadtest")
		cmd.Env, cmd.Stderr = append(os.Environ(), "CGO_ENABLED=0"), os.Stderr
		return cmd.Run()
	})
	return err
}

func findBrowser() string {
	if path := os.Getenv("FLOTILLA_BROWSER"); path != "" {
		return path
	}
	for _, name := range []string{"chromium", "chromium-browser", "google-chrome"} {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	return ""
}

func browserOptions(path, home string) []chromedp.ExecAllocatorOption {
	options := append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(path), chromedp.UserDataDir(home), chromedp.StartTimeout(wait.Timeout),
		chromedp.Env("HOME="+home, "XDG_CONFIG_HOME="+home, "XDG_CACHE_HOME="+home),
		chromedp.Flag("no-sandbox", os.Getuid() == 0),
		// Chromium draws parts of its own window as web pages, even if it is headless.
		chromedp.Flag("disable-features", "Translate,BlinkGenPropertyTrees,InitialWebUI,WebUIReloadButton,"+
			"WebUIOmniboxPopup,WebUIOmniboxAimPopup,PreloadTopChromeWebUI"),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	for _, name := range []string{
		"disable-background-networking", "disable-component-update", "disable-sync", "disable-quic",
		"no-first-run", "no-proxy-server", "disable-gpu",
	} {
		options = append(options, chromedp.Flag(name, true))
	}
	return options
}

// newCluster starts three nodes with the given flags, for a test that damages them.
func newCluster(t testing.TB, flags ...string) *testcluster.Cluster {
	c := &testcluster.Cluster{T: t, Bin: *binaries}
	for range 3 {
		c.Add(flags...)
	}
	c.StartAll()
	return c
}

// sharedCluster returns the cluster that tests share. Use keys of your own, and stop no node.
func sharedCluster(t *testing.T) *testcluster.Cluster {
	shared.once.Do(func() { shared.cluster = newCluster(untilExit{t}) })
	if shared.cluster == nil {
		t.Fatal("the shared cluster did not start")
	}
	c := *shared.cluster
	c.T = t
	return &c
}

// untilExit keeps a test's resources until all tests have run.
type untilExit struct{ testing.TB }

func (untilExit) Cleanup(f func())    { shared.cleanups = append(shared.cleanups, f) }
func (untilExit) Logf(string, ...any) {}

func (u untilExit) TempDir() string {
	dir, err := os.MkdirTemp("", "flotilla-browser-")
	if err != nil {
		u.Fatal(err)
	}
	u.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// startConsole runs flotilla console until the test ends, and returns the URL that it prints.
func startConsole(t *testing.T, c *testcluster.Cluster, flags ...string) string {
	return startCommand(t, append([]string{
		"console", "--no-open", "--endpoints", strings.Join(c.Endpoints(), ","),
	}, flags...)...)
}

// startCommand runs flotilla until the test ends, and returns the first sign-in URL that it prints.
func startCommand(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.Command((&testcluster.Cluster{T: t, Bin: *binaries}).Binary("flotilla"), args...)
	home := t.TempDir()
	cmd.Env = append(os.Environ(), "HOME="+home, "XDG_CONFIG_HOME="+home)
	var stderr strings.Builder
	cmd.Stderr, cmd.SysProcAttr = &stderr, testcluster.DieWithParent()
	stdout, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		if err := cmd.Wait(); err != nil {
			t.Errorf("flotilla %s: %v\n%s", args[0], err, &stderr)
		}
	})
	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		for word := range strings.FieldsSeq(lines.Text()) {
			if strings.Contains(word, "token=") {
				return word
			}
		}
	}
	t.Fatalf("flotilla %s printed no URL", args[0])
	return ""
}
