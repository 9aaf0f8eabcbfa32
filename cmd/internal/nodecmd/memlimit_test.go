package nodecmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"runtime/debug"
	"strings"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/server"
)

func TestMemoryLimitIsTheLowestInTheCgroupHierarchy(t *testing.T) {
	t.Parallel()
	const machine = "MemTotal:       16384 kB\nMemFree:  1 kB\n"
	const (
		member, mounts = "proc/self/cgroup", "proc/self/mountinfo"
		v1, unlimited  = "sys/fs/cgroup/memory/", "9223372036854771712\n"
		inherited      = "cache 1\nhierarchical_memory_limit 6000000\nhierarchical_memsw_limit 1\n"
	)
	mountV1 := func(root, point string) string {
		return "40 36 0:36 " + root + " " + point + " rw shared:9 - cgroup cgroup rw,blkio,memory\n"
	}
	mountV2 := func(root, point string) string {
		return "46 36 0:42 " + root + " " + point + " rw - cgroup2 cgroup2 rw\n"
	}
	for name, c := range map[string]struct {
		files map[string]string
		want  int64
	}{
		"a system without /proc": {nil, 0},
		"no cgroup limit":        {map[string]string{"proc/self/cgroup": "0::/\n"}, 16 << 20},
		"cgroup v2, container namespace": {map[string]string{
			"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "1000000\n",
		}, 1000000},
		"cgroup v2, limit on an ancestor": {map[string]string{
			"proc/self/cgroup":               "0::/a/b\n",
			"sys/fs/cgroup/a/b/memory.max":   "max\n",
			"sys/fs/cgroup/a/memory.max":     "3000000\n",
			"sys/fs/cgroup/other/memory.max": "1\n",
		}, 3000000},
		"cgroup v2, lower throttling limit": {map[string]string{
			"proc/self/cgroup": "0::/a\n", "sys/fs/cgroup/a/memory.max": "3000000\n",
			"sys/fs/cgroup/a/memory.high": "2000000\n",
		}, 2000000},
		"version 1": {map[string]string{
			"proc/self/cgroup": "5:cpu,cpuacct:/x\n4:memory:/a\n0::/\n",
			"sys/fs/cgroup/memory/a/memory.limit_in_bytes": "4000000\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes":   "9223372036854771712\n",
		}, 4000000},
		"cgroup v1, host path": {map[string]string{
			"proc/self/cgroup":                           "4:memory:/docker/0123\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes": "5000000\n",
		}, 5000000},
		"cgroup v1, invisible parent": {map[string]string{
			member: "4:memory:/task/a\n", mounts: mountV1("/", "/"+v1) + mountV1("/task/a", "/"+v1),
			v1 + "memory.limit_in_bytes": unlimited, v1 + "memory.stat": inherited,
			v1 + "task/memory.limit_in_bytes": "1\n", // a child that is named like the parent
		}, 6000000},
		"cgroup v1, invisible parent, namespace": {map[string]string{
			member: "4:memory:/\n", mounts: mountV1("/", "/"+v1),
			v1 + "memory.limit_in_bytes": "7000000\n", v1 + "memory.stat": inherited,
		}, 6000000},
		"cgroup v1, invisible parent, no mounts listed": {map[string]string{
			member: "4:memory:/task/a\n", v1 + "memory.limit_in_bytes": unlimited, v1 + "memory.stat": inherited,
		}, 6000000},
		"cgroup v1, a service in a container": {map[string]string{
			member: `4:memory:/lxc\x2da b/node`, mounts: mountV1(`/lxc\134x2da\040b`, "/"+v1),
			v1 + "memory.limit_in_bytes": unlimited, v1 + "node/memory.limit_in_bytes": "4000000\n",
		}, 4000000},
		"cgroup v1, mounted twice and elsewhere": {map[string]string{
			member: "4:blkio,memory:/ab/c\n0::/\n",
			mounts: mountV1("/a", "/other") + mountV1("/", "/all") +
				mountV1("/ab/c", "/own") + mountV2("/", "/u"),
			"other/memory.limit_in_bytes": "1\n", "all/ab/memory.limit_in_bytes": "4000000\n",
		}, 4000000},
		"hybrid, memory in version 2": {map[string]string{
			member: "2:cpu:/\n0::/a/b\n", mounts: mountV2("/", "/sys/fs/cgroup/unified"),
			"sys/fs/cgroup/unified/a/memory.max": "3000000\n",
		}, 3000000},
		"cgroup v2, the host's mount in a namespace": {map[string]string{
			member: "0::/node\n", mounts: mountV2("/../..", "/c"), "proc/self/stat": "7 (node) S",
			"c/a/x/node/cgroup.procs": "0\n77\n", "c/a/memory.max": "1\n",
			"c/b/x/node/cgroup.procs": "1\n7\n", "c/b/memory.max": "3000000\n",
		}, 3000000},
		"limit above physical memory": {map[string]string{
			"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "99999999999\n",
		}, 16 << 20},
		"nonsense": {map[string]string{
			"proc/self/cgroup": "memory\n\n::\n", "sys/fs/cgroup/memory.max": "-1\n", mounts: " - \n1 - cgroup2\n",
		}, 16 << 20},
	} {
		root := fstest.MapFS{}
		for file, text := range c.files {
			root[file] = &fstest.MapFile{Data: []byte(text)}
		}
		if c.files != nil {
			root["proc/meminfo"] = &fstest.MapFile{Data: []byte(machine)}
		}
		if got := memoryLimit(memoryCgroups(root)); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}

func TestMemoryLimitFollowsAProcessThatIsMoved(t *testing.T) {
	t.Parallel()
	root := fstest.MapFS{"proc/self/mountinfo": {Data: []byte("1 0 0:1 / /c rw - cgroup2 none rw\n")}}
	groups := memoryCgroups(root)
	for _, limit := range []int64{5000, 4000} {
		root["proc/self/cgroup"] = &fstest.MapFile{Data: fmt.Appendf(nil, "0::/%d\n", limit)}
		root[fmt.Sprintf("c/%d/memory.max", limit)] = &fstest.MapFile{Data: fmt.Append(nil, limit)}
		if got := memoryLimit(groups); got != limit {
			t.Errorf("got %d, want %d", got, limit)
		}
	}
}

func TestCachesAreSizedFromTheLowerLimit(t *testing.T) {
	t.Parallel()
	const none = math.MaxInt64
	for _, c := range []struct{ memory, soft, want int64 }{
		{0, none, 0}, {8, none, 8}, {0, 4, 4}, {8, 4, 4}, {8, 16, 8},
	} {
		if got := lowerLimit(c.memory, c.soft); got != c.want {
			t.Errorf("with %d and GOMEMLIMIT %d: %d, want %d", c.memory, c.soft, got, c.want)
		}
	}
}

// Not parallel: it changes the runtime's limit.
func TestZeroGOMEMLIMITMeansNoLimit(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(0))
	if got := softLimit(); got != math.MaxInt64 || debug.SetMemoryLimit(-1) != got {
		t.Errorf("GOMEMLIMIT=0 is a limit of %d", got)
	}
}

func TestCachesFitTheMemoryUnlessTheirSizeIsGiven(t *testing.T) {
	t.Parallel()
	with := func(limit int64, args ...string) server.Config {
		f, fs := &flags{}, pflag.NewFlagSet("", pflag.ContinueOnError)
		f.register(fs)
		f.memory = limit
		if err := fs.Parse(append([]string{"--data", "d"}, args...)); err != nil {
			t.Fatal(err)
		}
		c, err := f.config(fs, io.Discard)
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	if c := with(0); c.CacheBytes != defaults.CacheBytes || c.RowCacheBytes != defaults.RowCacheBytes {
		t.Errorf("without a limit the caches have %d and %d", c.CacheBytes, c.RowCacheBytes)
	}
	if c := with(64 << 30); c.CacheBytes != 16<<30 || c.RowCacheBytes != 256<<20 {
		t.Errorf("with 64 GiB the caches have %d and %d", c.CacheBytes, c.RowCacheBytes)
	}
	for _, limit := range []int64{1, 128 << 20, 512 << 20, 1 << 30} {
		c, room := with(limit), max(limit, 64<<20)
		if c.CacheBytes+c.RowCacheBytes+c.EntryCacheBytes > room/2 || c.MemTableBytes > room/16 {
			t.Errorf("with %d bytes the caches have %d, %d and %d, a memtable %d", limit,
				c.CacheBytes, c.RowCacheBytes, c.EntryCacheBytes, c.MemTableBytes)
		}
	}
	if c := with(512<<20, "--cache-size", "300MiB", "--row-cache-size", "0"); c.CacheBytes != 300<<20 ||
		c.RowCacheBytes != 0 {
		t.Errorf("explicit cache sizes changed to %d and %d", c.CacheBytes, c.RowCacheBytes)
	}
	zeros, omitted := with(512<<20, "--cache-size", "0"), with(512<<20)
	if got, want := zeros.MemorySizes(), omitted.MemorySizes(); got != want {
		t.Errorf("--cache-size 0 gives %+v, and the default %+v", got, want)
	}
}

func TestTheLargestValueFitsTheMemoryUnlessItIsGiven(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		memoryMiB int64
		flag      string
		want      int
		banner    string
	}{
		{0, "", 8 << 20, ""}, {64 << 10, "", 8 << 20, ""}, {1024, "", 8 << 20, ""}, {800, "", 8 << 20, ""},
		{799, "", 4 << 20, "up to 4MiB"}, {512, "", 4 << 20, "up to 4MiB"}, {460, "", 4 << 20, "up to 4MiB"},
		{256, "", 2 << 20, "up to 2MiB"}, {128, "", 1 << 20, "up to 1MiB"}, {1, "", 1 << 20, "up to 1MiB"},
		{512, "8MiB", 8 << 20, ""}, {512, "16MiB", 16 << 20, ""}, {512, "1KiB", 1 << 10, ""},
		{512, "0", 4 << 20, "up to 4MiB"},
	} {
		f, fs, args := &flags{memory: c.memoryMiB << 20}, pflag.NewFlagSet("", 0), []string{"--data", "d"}
		if f.register(fs); c.flag != "" {
			args = append(args, "--max-value-size", c.flag)
		}
		err := fs.Parse(args)
		cfg, invalid := f.config(fs, io.Discard)
		got := min(cmp.Or(cfg.MemoryValueBytes, math.MaxInt), cfg.MaxValueBytes)
		if err = errors.Join(err, invalid); err != nil || got != c.want {
			t.Errorf("%+v: got %d, %v", c, got, err)
		}
		banner := startBlock(server.Info{}, &cfg)
		if !strings.Contains(banner, c.banner) || strings.Contains(banner, "--max-value-size") != (c.banner != "") {
			t.Errorf("%+v: the banner is\n%s", c, banner)
		}
	}
}

// A heap that is mapped beyond the soft limit would lose its huge pages.
func TestExpectedHeapFollowsTheDataAndStaysBelowTheLimit(t *testing.T) {
	t.Parallel()
	const gib = 1 << 30
	for _, c := range []struct{ stored, cache, soft, want int64 }{
		{stored: 0, cache: 16 * gib, soft: 56 * gib, want: gib},
		{stored: 3 * gib, cache: 16 * gib, soft: 56 * gib, want: 7 * gib},
		{stored: 900 * gib, cache: 16 * gib, soft: 56 * gib, want: 33 * gib},
		{stored: 900 * gib, cache: 16 * gib, soft: 8 * gib, want: 6 * gib},
		{stored: 900 * gib, cache: gib, soft: 0, want: 3 * gib},
	} {
		if got := expectedHeap(&server.Config{CacheBytes: c.cache}, c.stored, c.soft); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

// Not parallel: it changes the runtime's limit.
func TestANodeFollowsItsMemoryLimit(t *testing.T) {
	const gib, none = 1 << 30, math.MaxInt64
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	type step struct{ limit, soft, cache, client int64 }
	for name, c := range map[string]struct {
		explicit int64
		args     []string
		steps    []step
	}{
		"defaults": {none, nil, []step{
			{4 * gib, 4 * gib / 8 * 7, gib, gib / 2}, {2 * gib, 2 * gib / 8 * 7, gib / 2, gib / 4},
			{0, 2 * gib / 8 * 7, gib / 2, gib / 4}, // unreadable
			{gib / 2, gib / 16 * 7, gib / 8, gib / 16}, {8 * gib, 7 * gib, gib, gib},
		}},
		"GOMEMLIMIT": {2 * gib, nil, []step{
			{4 * gib, 2 * gib, gib / 2, gib / 4}, {gib, gib / 8 * 7, gib / 4, gib / 8},
			{8 * gib, 2 * gib, gib / 2, gib / 4},
		}},
		"a flag": {none, []string{"--cache-size", "1GiB"}, []step{
			{8 * gib, 7 * gib, gib, gib}, {2 * gib, 2 * gib / 8 * 7, gib, gib / 4},
		}},
	} {
		synctest.Test(t, func(t *testing.T) {
			debug.SetMemoryLimit(c.explicit)
			f, dir := &flags{memory: c.steps[0].limit}, t.TempDir()
			fs := pflag.NewFlagSet("", pflag.ContinueOnError)
			f.register(fs)
			err := errors.Join(fs.Parse(append([]string{"--data", "d"}, c.args...)),
				os.CopyFS(dir, fstest.MapFS{"proc/self/cgroup": {Data: []byte("0::/\n")}, "sys/fs/cgroup/x": {}}))
			cfg, invalid := f.config(fs, io.Discard)
			if err != nil || invalid != nil {
				t.Fatal(err, invalid)
			}
			_, stop := followMemory(&cfg, os.DirFS(dir), fs, f.memory).start(t.Context())
			defer stop()
			for _, want := range c.steps {
				if err := os.WriteFile(dir+"/sys/fs/cgroup/memory.max", fmt.Append(nil, want.limit), 0o600); err != nil {
					t.Fatal(err)
				}
				time.Sleep(2 * limitCheckEvery)
				synctest.Wait()
				sizes := cfg.Resized()
				got := step{want.limit, debug.SetMemoryLimit(-1), sizes.CacheBytes, sizes.ClientBytes}
				if engineIsOffHeap && got.soft < want.soft {
					got.soft = want.soft // see heapLimit
				}
				if value := server.PlanMemory(8 * want.client).Value; int64(sizes.MemoryValueBytes) != value {
					t.Errorf("%s: values may have %d bytes at %+v", name, sizes.MemoryValueBytes, want)
				}
				if got != want {
					t.Errorf("%s: got %+v, want %+v", name, got, want)
				}
			}
		})
	}
}
