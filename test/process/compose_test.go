package process

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// container describes how a service runs, according to the Dockerfile and the compose file.
type container struct {
	user       string
	settings   []string // NAME=value; the last entry for a name wins
	entrypoint []string
	command    []string
}

// image reads the last stage of the Dockerfile.
func image(t *testing.T) (c container) {
	t.Helper()
	data, err := os.ReadFile("../../deploy/Dockerfile")
	if err != nil {
		t.Fatal(err)
	}
	_, stage, _ := strings.Cut(string(data), "FROM scratch\n")
	for l := range strings.Lines(stage) {
		switch verb, rest, _ := strings.Cut(strings.TrimSpace(l), " "); verb {
		case "USER":
			c.user = rest
		case "ENV":
			c.settings = append(c.settings, strings.Fields(rest)...)
		case "ENTRYPOINT":
			err = json.Unmarshal([]byte(rest), &c.entrypoint)
		case "CMD":
			err = json.Unmarshal([]byte(rest), &c.command)
		}
		if err != nil {
			t.Fatalf("%s: %v", l, err)
		}
	}
	return c
}

// services parses the compose file and the example commands in its comment.
func services(t *testing.T) (all map[string]container, runs []string) {
	t.Helper()
	data, err := os.ReadFile("../../deploy/compose.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Services map[string]struct {
			Environment map[string]string
			Entrypoint  []string
		}
	}
	if err := yaml.Unmarshal(data, &file); err != nil {
		t.Fatal(err)
	}
	all = map[string]container{}
	for name, s := range file.Services {
		c := image(t)
		for key, value := range s.Environment {
			c.settings = append(c.settings, key+"="+value)
		}
		if s.Entrypoint != nil {
			c.entrypoint, c.command = s.Entrypoint, nil
		}
		all[name] = c
	}
	for l := range strings.Lines(string(data)) {
		if _, args, ok := strings.Cut(l, " run --rm flotilla "); ok {
			runs = append(runs, strings.TrimSpace(args))
		}
	}
	return all, runs
}

// shell returns the command that runs a container whose files are in /image.
func (c container) shell() string {
	return fmt.Sprintf("env -i %s $(command -v chroot) --userspec=%s /image %s %s",
		strings.Join(c.settings, " "), c.user, strings.Join(c.entrypoint, " "),
		strings.Join(c.command, " "))
}

// The compose file's nodes form a cluster and survive a restart. Docker is not needed: each node
// runs on its own test machine, as the image's user, with only the image's files. The Dockerfile's
// build stage is not run.
func TestTheComposeFileMakesACluster(t *testing.T) {
	long(t)
	all, runs := services(t)
	if len(runs) < 2 {
		t.Fatalf("the compose file suggests running %q", runs)
	}
	n, pack := newNetwork(t, 3), debianPackage(t)
	hosts := ""
	for i := 1; i <= 3; i++ {
		hosts += fmt.Sprintf("%s node%d\n", n.address(i, "", ""), i)
	}
	var machines []*machine
	for i := 1; i <= 3; i++ {
		m := newMachine(t, n, i, pack)
		m.run(fmt.Sprintf(`dpkg --extract flotilla-*.deb /package
mkdir -p /image/{usr,etc,proc,data,backup,tmp}
cp -r /package/usr/bin /image/usr/
chown %s /image/{data,backup,tmp}
mount -t proc proc /image/proc
echo '%s' >/image/etc/hosts`, image(t).user, hosts))
		machines = append(machines, m)
	}
	cli := func(args string) string { return machines[0].run(all["flotilla"].shell() + " " + args) }
	up := func() {
		for i, m := range machines {
			m.run(all[fmt.Sprint("node", i+1)].shell() + " >>/var/log/flotilla-node 2>&1 &")
		}
		cli(runs[0])
	}
	up()
	for _, args := range runs[1:] {
		cli(args)
	}
	machines[0].run(strings.ReplaceAll(live(2)+"\n"+live(3), "flotilla", all["flotilla"].shell()))
	for _, m := range machines {
		m.run("kill $!")
	}
	for _, m := range machines {
		m.run("wait $!")
	}
	up()
	if value := cli("kv get hello"); value != "world\n" {
		t.Errorf("after a restart the key reads as %q", value)
	}
}
