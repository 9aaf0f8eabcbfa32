package s3

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// openWithConfig opens a bucket with the profile "p" of a config file. Its requests go to f.
func openWithConfig(t *testing.T, config string, f responder) (*Bucket, error) {
	t.Helper()
	file := isolate(t) + "-config"
	if err := os.WriteFile(file, []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("AWS_CONFIG_FILE", file)
	t.Setenv("AWS_PROFILE", "p")
	b, err := Open("s3://bucket", Config{})
	if err == nil {
		b.transport.base = f
	}
	return b, err
}

const profileWithKeys = "[profile p]\naws_access_key_id = id\naws_secret_access_key = hidden\nregion = eu-west-1\n"

func TestProfileChoosesTheEndpoint(t *testing.T) {
	const p, own, url = profileWithKeys, "http://store.test/bucket/a", "endpoint_url = http://store.test\n"
	for _, c := range [][2]string{
		{p + url, own},
		{"\ufeff" + strings.ReplaceAll(p+url, "\n", "\r\n"), own},
		{p + "endpoint_url = \"http://store.test/\" # ours", own},
		{p + "[p]\n" + url, own},
		{p + "s3 =\n  " + url, own},
		{p + "services = s\nendpoint_url = http://other.test\n[services s]\ns3 =\n  " + url +
			"sts =\n  endpoint_url = http://sts.test", own},
		{p + "  cli_pager =\n  " + url, own},
		{p + "services = s\n[services s]\n  sts =\n    endpoint_url = http://sts.test\n\n  s3 =\n  # ours\n    " + url, own},
		{p + url + "s3 =\n  addressing_style = virtual", "http://bucket.store.test/a"},
		{p, "https://bucket.s3.eu-west-1.amazonaws.com/a"},
		{p + "use_dualstack_endpoint = true", "https://bucket.s3.dualstack.eu-west-1.amazonaws.com/a"},
		{p + "services = s", "missing section"},
		{p + url + "hidden", "cannot parse"},
		{"[profile q]\n" + url, "does not exist"},
		{"[profile p]\nrole_arn = r", "export-credentials"},
	} {
		var got string
		b, err := openWithConfig(t, c[0], func(r *http.Request) (*http.Response, error) {
			got = r.URL.String()
			return stored(r)
		})
		if err == nil {
			err = b.Put(t.Context(), "a", nil)
		}
		if got += fmt.Sprint(" ", err); !strings.Contains(got, c[1]) || strings.Contains(got, "hidden") {
			t.Errorf("%q: got %s, want %s", c[0], got, c[1])
		}
	}
}

func TestBucketMayBeOutsideTheProfilesRegion(t *testing.T) {
	b, err := openWithConfig(t, profileWithKeys, func(r *http.Request) (*http.Response, error) {
		switch {
		case r.URL.Query().Has("location"):
			return respond(200, "<LocationConstraint>us-west-2</LocationConstraint>")(r)
		case !strings.Contains(r.Header.Get("Authorization"), "/us-west-2/"):
			return reject(301, "PermanentRedirect")(r)
		}
		return stored(r)
	})
	if err == nil {
		err = b.Put(t.Context(), "a", nil)
	}
	if err != nil {
		t.Error(err)
	}
}

func TestFailedCredentialProcessIsRetried(t *testing.T) {
	for args, want := range map[string]string{"": "id", ` 'x y' z`: "idx y", ` x\ y`: "idx y"} {
		path := filepath.Join(t.TempDir(), "get keys")
		script := `#!/bin/sh
mkdir "$0.ran" && exit 1
echo "{\"Version\":1,\"AccessKeyId\":\"id$1\",\"SecretAccessKey\":\"s\"}"`
		if err := os.WriteFile(path, []byte(script), 0o700); err != nil {
			t.Fatal(err)
		}
		var got string
		config := fmt.Sprintf("[profile p]\nregion = r\ncredential_process = %q%s", path, args)
		b, err := openWithConfig(t, config, func(r *http.Request) (*http.Response, error) {
			got = r.Header.Get("Authorization")
			return stored(r)
		})
		if err == nil {
			err = b.Put(t.Context(), "a", nil)
		}
		if err != nil || !strings.Contains(got, "Credential="+want+"/") {
			t.Errorf("%s: signed with %q: %v", args, got, err)
		}
	}
}

func TestABrowserThatALoginHasStartedKeepsRunning(t *testing.T) {
	t.Chdir(t.TempDir())
	const login = `mkfifo page
(exec >/dev/null 2>&1; echo open >page) &
echo '{"Version":1,"AccessKeyId":"id","SecretAccessKey":"s"}'`
	if err := os.WriteFile("login", []byte(login), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := new(profileCredentials).runProcess(t.Context(), "sh login"); err != nil {
		t.Fatal(err)
	}
	page, err := os.OpenFile("page", os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer page.Close()
	wait.For(t, "the browser's output", func() bool {
		n, _ := page.Read(make([]byte, 16))
		return n > 0
	})
}

func TestASlowCredentialProcessIsReportedAndCanBeInterrupted(t *testing.T) {
	ctx, interrupt := context.WithCancelCause(t.Context())
	defer interrupt(nil)
	_, err := new(profileCredentials).runProcess(target.OnRetry(ctx, interrupt), "sleep 100")
	if !errors.Is(err, context.Canceled) || !errors.Is(context.Cause(ctx), target.ErrStillWaiting) {
		t.Errorf("reported %v, and returned %v", context.Cause(ctx), err)
	}
}
