// Package s3test runs a real S3 server, versitygw, on loopback. tools/s3.mod pins its version. The
// first build takes minutes, so tests that use this package must not run in make test.
//
// A process that uses it should call testcluster.RemoveBuilds before it exits.
package s3test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// The server's only account and bucket.
const (
	AccessKey = "flotilla-test"
	SecretKey = "flotilla-test-secret"
	Region    = "us-east-1"
	Bucket    = "backups"
)

// Server is an S3 server that keeps its address and objects across restarts. It is not safe for
// concurrent use.
type Server struct {
	// Endpoint is the server's URL.
	Endpoint string
	// Dir holds the bucket's objects as files under their keys, so that tests can damage them.
	Dir string

	process *testcluster.Node
}

// Start starts a server with an empty bucket, and kills it when the test ends.
func Start(t testing.TB) *Server {
	t.Helper()
	bin, err := testcluster.Build("versitygw", build)
	if err != nil {
		t.Fatal(err)
	}
	dir, address := t.TempDir(), testport.Draw(t, 1)[0]
	root := filepath.Join(dir, "data")
	s := &Server{Endpoint: "http://" + address, Dir: filepath.Join(root, Bucket)}
	if err := os.MkdirAll(s.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	s.process = &testcluster.Node{
		T: t, Listen: address, LogPath: filepath.Join(dir, "versitygw.log"),
		Executable: filepath.Join(bin, "versitygw"),
		Flags: []string{
			"--port", address, "--access", AccessKey, "--secret", SecretKey, "--region", Region,
			"--quiet", "posix", root,
		},
	}
	t.Cleanup(func() {
		if s.Kill(); t.Failed() {
			s.process.ShowLog()
		}
	})
	s.Restart()
	return s
}

func build(dir string) error {
	module, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return fmt.Errorf("find the module: %w", err)
	}
	// The server takes far longer to compile than to run, so only the standard library, which is
	// already in the build cache, is optimized.
	cmd := exec.Command("go", "build", "-gcflags=all=-N -l -dwarf=false", "-gcflags=std=",
		"-ldflags=-s", "-modfile=tools/s3.mod", "-o", dir,
		"github.com/versity/versitygw/cmd/versitygw")
	cmd.Dir = filepath.Dir(strings.TrimSpace(string(module)))
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build versitygw: %w\n%s", err, out)
	}
	return nil
}

// Kill stops the server with SIGKILL, if it is running.
func (s *Server) Kill() { s.process.Kill() }

// Restart kills the server if it is running, starts it, and waits until it accepts connections.
func (s *Server) Restart() {
	s.process.T.Helper()
	s.Kill()
	s.process.Start()
	wait.NoError(s.process.T, "the S3 server to listen", func() error {
		conn, err := net.Dial("tcp", s.process.Listen)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

// URL returns the backup location for a prefix of the bucket.
func (*Server) URL(prefix string) string { return "s3://" + Bucket + "/" + prefix }

// Env returns the variables that make a process use this server and its account, whatever AWS
// settings it inherits. They must come after the inherited ones.
func (s *Server) Env() []string {
	return []string{
		"AWS_ACCESS_KEY_ID=" + AccessKey, "AWS_SECRET_ACCESS_KEY=" + SecretKey,
		"AWS_SESSION_TOKEN=", "AWS_REGION=" + Region, "AWS_ENDPOINT_URL_S3=" + s.Endpoint,
	}
}
