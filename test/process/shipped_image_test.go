package process

import (
	"path/filepath"
	"strings"
	"testing"
)

// buildImage runs the Dockerfile with buildah, because compiling under emulation would take hours.
// To need no registry, Debian with this machine's Go stands in for the image golang.
const buildImage = `work=$1 debian=$2
buildah() { command buildah --root "$work/images" --runroot "$work/run" "$@"; }
base=$(buildah from scratch)
buildah add --quiet "$base" "$debian" /
buildah config --env PATH=/usr/local/go/bin:/usr/bin:/usr/sbin --env GOPROXY=off --env GOTOOLCHAIN=local \
  --env GOMODCACHE=/go/modules --env GOCACHE=/go/cache "$base"
buildah commit --quiet --rm "$base" "docker.io/library/$(awk '$1 == "FROM" { print $2; exit }' deploy/Dockerfile)"
go mod download
buildah build --isolation chroot --pull-never --format docker --volume "$(go env GOROOT):/usr/local/go:ro" \
  --volume "$(go env GOMODCACHE):/go/modules" --volume "$(go env GOCACHE):/go/cache" \
  --ignorefile deploy/Dockerfile.dockerignore --file deploy/Dockerfile --tag flotilla .
buildah push --quiet flotilla "docker-archive:$work/image.tar:flotilla:latest"`

// httpToContainer defines "request PORT METHOD PATH [BODY]" for the second node. The guest has no curl.
const httpToContainer = `request() {
  local body=${4:-} address
  address=$(docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' flotilla-node2-1)
  exec 3<>"/dev/tcp/$address/$1"
  printf '%s %s HTTP/1.1\r\nHost: node2:%s\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s' "$2" "$3" "$1" "${#body}" "$body" >&3
  cat <&3
}
`

// Docker runs the image with the commands in the Compose file's comment, and restarts the cluster
// after a power cut.
func TestShippedImageAndComposeFileUnderDocker(t *testing.T) {
	shipped(t, append(vmTools(), "buildah")...)
	t.Parallel()
	g, work := newGuest(t), t.TempDir()
	runScript(t, buildImage, work, filepath.Join(*vmImage, "debian.tar"))
	g.vm("up")
	g.vm("put", filepath.Join(work, "image.tar"), "../../deploy")
	g.on(1, "systemctl enable --now containerd docker; docker load --input image.tar")
	// Without its settings, a container must not serve an unprotected cluster.
	wantWords(t, g.on(1, "! docker run --rm flotilla start --init --advertise node:7001"), "--insecure")

	const compose = "docker compose --file deploy/compose.yaml "
	var all string
	for l := range strings.Lines(textOf(t, "../../deploy/compose.yaml")) {
		if command, ok := strings.CutPrefix(l, "#   "+compose); ok {
			all += g.on(1, compose+command)
		}
	}
	wantWords(t, all, "3 of 3 nodes live")
	wantWords(t, g.on(1, httpToContainer+"request 7241 GET /v1/keys/hello"), "200 OK", "world")
	wantWords(t, g.on(1, httpToContainer+"request 2379 POST /v3/cluster/member/list {}"), "//node1:2379", "//node3:2379")
	const flotilla = compose + "--progress quiet run --rm flotilla "
	g.on(1, "sync; "+flotilla+"kv put cut acknowledged")
	g.vm("cut")
	g.vm("up")
	wantWords(t, g.on(1, "systemctl start docker\n"+flotilla+"health --wait 5m\n"+flotilla+"kv scan"),
		"3 of 3 nodes live", "old/hello", "world", "acknowledged")
	wantWords(t, g.on(1, "docker logs flotilla-node1-1"), "limit=1GiB")
	g.on(1, compose+"up --detach backup\n"+retrying(flotilla+"restore --prefix cut --out - | grep acknowledged"))

	// Each container must stop by itself, and keep its data.
	codes := g.on(1, compose+"--progress quiet --profile backup stop\ndocker inspect --format '{{.State.ExitCode}}' $(docker ps -aq)")
	if codes != "0\n0\n0\n0\n" {
		t.Errorf("the containers' exit codes are %q", codes)
	}
	g.on(1, compose+"--profile backup down\n"+compose+"up --detach")
	wantWords(t, g.on(1, flotilla+"health --wait 5m\n"+flotilla+"kv get cut"), "acknowledged")
}
