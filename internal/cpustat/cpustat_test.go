package cpustat

import (
	"testing"
	"testing/fstest"
	"time"
)

type files map[string]string

func (f files) over(root fstest.MapFS) {
	for name, text := range f {
		if root[name] = (&fstest.MapFile{Data: []byte(text)}); text == "" {
			delete(root, name)
		}
	}
}

func TestSample(t *testing.T) {
	t.Parallel()
	const v1, v2, tasks = "sys/fs/cgroup/cpu/", "sys/fs/cgroup/", "proc/self/task/"
	for name, c := range map[string]struct {
		before, after files
		want          Pressure
		limit         float64
	}{
		"not Linux": {},
		"threads that wait, exit and start": {
			before: files{tasks + "1/schedstat": "5 1000000 10\n", tasks + "2/schedstat": "5 900000000 70\n"},
			after: files{
				tasks + "1/schedstat": "9 81000000 20\n", tasks + "2/schedstat": "", tasks + "3/schedstat": "1 1 1\n",
			},
			want: Pressure{Delay: 8 * time.Millisecond},
		},
		"cgroup v1, in a container that sees only its own cgroup": {
			before: files{
				"proc/self/cgroup":      "4:memory:/a\n2:cpu,cpuacct:/docker/a\n",
				v1 + "cpu.cfs_quota_us": "50000\n", v1 + "cpu.cfs_period_us": "100000\n",
				v1 + "cpu.stat": "nr_periods 7\nnr_throttled 2\nthrottled_time 100000000\n",
			},
			after: files{v1 + "cpu.stat": "nr_periods 27\nnr_throttled 22\nthrottled_time 1100000000\n"},
			want:  Pressure{Throttled: 0.5}, limit: 0.5,
		},
		"cgroup v2, limited by a parent, with time summed over many cores": {
			before: files{
				"proc/self/cgroup": "0::/pod/node\n", v2 + "pod/node/cpu.max": "max 100000\n",
				v2 + "pod/cpu.max": "400000 100000\n", v2 + "pod/cpu.stat": "nr_throttled 0\nthrottled_usec 0\n",
			},
			after: files{v2 + "pod/cpu.stat": "nr_throttled 2\nthrottled_usec 3000000\n"},
			want:  Pressure{Throttled: 0.1}, limit: 4,
		},
		"cgroup v1, in a service of a container, at another mount point": {
			before: files{
				"proc/self/cgroup":           "2:cpuacct,cpu:/docker/a/my node\n0::/\n",
				"proc/self/mountinfo":        "1 0 0:1 /docker/a /c rw - cgroup cgroup rw,cpuacct,cpu\n",
				"c/my node/cpu.cfs_quota_us": "50000\n", "c/my node/cpu.cfs_period_us": "100000\n",
			},
			limit: 0.5,
		},
		"a cgroup that was created again": {
			before: files{
				"proc/self/cgroup": "0::/\n", v2 + "cpu.max": "100000 100000\n",
				v2 + "cpu.stat": "nr_throttled 9\nthrottled_usec 900000\n",
			},
			after: files{v2 + "cpu.stat": "nr_throttled 0\nthrottled_usec 0\n"}, limit: 1,
		},
		"a hypervisor": {
			before: files{"proc/stat": "cpu  10 0 0 10 0 0 0 5 7 0\ncpu0 1\n"},
			after:  files{"proc/stat": "cpu  110 0 0 110 0 0 0 205 90 0\ncpu0 1\n"},
			want:   Pressure{Stolen: 0.5},
		},
	} {
		root, start := fstest.MapFS{}, time.Unix(1, 0)
		s := Sampler{Root: root}
		c.before.over(root)
		if first := s.Sample(start); first != (Usage{}) {
			t.Errorf("%s: the first sample is %+v", name, first)
		}
		c.after.over(root)
		if got := s.Sample(start.Add(2 * time.Second)).Pressure(); got != c.want || s.Limit() != c.limit {
			t.Errorf("%s: got %+v with a limit of %v, want %+v and %v", name, got, s.Limit(), c.want, c.limit)
		}
	}
}
