// Package cgroup finds the control groups whose limits apply to the process.
//
// /proc/self/cgroup names the process's cgroup in each hierarchy, and /proc/self/mountinfo says
// which part of it is mounted where. A container usually has only its own cgroup mounted, so
// the ancestors that hold the limit of its pod or task are invisible. The formats are described in
// cgroups(7), cgroup_namespaces(7) and proc_pid_mountinfo(5).
package cgroup

import (
	"io/fs"
	"path"
	"slices"
	"strings"
)

// Locator finds the cgroups of one controller. It searches again only after the process has moved,
// because a host can have thousands of mounts. It is not safe for concurrent use.
type Locator struct {
	Root       fs.FS  // the root of the file system
	Controller string // such as "memory"

	membership string // for which dirs was found
	dirs       []string
}

// Dirs returns the directories of the process's cgroup and of its visible ancestors, innermost
// first. They may be of either cgroup version, and need not exist.
func (l *Locator) Dirs() []string {
	membership, err := fs.ReadFile(l.Root, "proc/self/cgroup")
	if err != nil || string(membership) == l.membership {
		return l.dirs
	}
	own, v1, ok := ownCgroup(string(membership), l.Controller)
	if !ok {
		return nil
	}
	info, err := fs.ReadFile(l.Root, "proc/self/mountinfo")
	if l.membership, l.dirs = string(membership), nil; err != nil {
		l.membership = "" // try again, because the process may only be short of file descriptors
	}
	for _, m := range mounts(string(info), l.Controller, v1) {
		// Prefer the mount that shows the most ancestors.
		if dir, ok := m.find(l.Root, own); ok && len(m.ancestors(dir)) > len(l.dirs) {
			l.dirs = m.ancestors(dir)
		}
	}
	if l.dirs == nil {
		// A sandbox may emulate the files without listing a mount. If it shows only the container's
		// cgroup, that is the last of these directories.
		usual := mount{point: "sys/fs/cgroup"}
		if v1 {
			usual.point = path.Join(usual.point, l.Controller)
		}
		l.dirs = usual.ancestors(own)
	}
	return l.dirs
}

// ownCgroup returns the process's cgroup for a controller. A version 1 hierarchy takes precedence,
// because a controller that is bound to it is missing from version 2.
func ownCgroup(membership, controller string) (own string, v1, ok bool) {
	for line := range strings.Lines(membership) {
		switch f := strings.SplitN(strings.TrimSuffix(line, "\n"), ":", 3); {
		case len(f) != 3:
		case listed(f[1], controller):
			return f[2], true, true
		case f[1] == "":
			own, ok = f[2], true
		}
	}
	return own, false, ok
}

func listed(list, item string) bool { return slices.Contains(strings.Split(list, ","), item) }

// mount shows the cgroup root and its descendants in the directory point.
type mount struct{ root, point string }

// mounts returns the mounts of a controller's hierarchy.
func mounts(info, controller string, v1 bool) (all []mount) {
	unescape := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`).Replace
	for line := range strings.Lines(info) {
		before, after, _ := strings.Cut(strings.TrimSpace(line), " - ")
		place, system := strings.Split(before, " "), strings.Split(after, " ")
		if len(place) < 5 || len(system) < 3 {
			continue
		}
		if v1 && system[0] == "cgroup" && listed(system[2], controller) || !v1 && system[0] == "cgroup2" {
			m := mount{root: unescape(place[3]), point: path.Join(".", unescape(place[4]))}
			hidden := func(earlier mount) bool { return earlier.point == m.point }
			all = append(slices.DeleteFunc(all, hidden), m)
		}
	}
	return all
}

// find returns the path of the process's cgroup below the mount point, if the mount shows it.
func (m mount) find(root fs.FS, own string) (dir string, ok bool) {
	dir, ok = strings.CutPrefix(own+"/", strings.TrimSuffix(m.root, "/")+"/")
	if ok {
		return dir, !strings.HasPrefix(dir, "../")
	}
	if path.Base(m.root) != ".." {
		return "", false
	}
	// The mount is from outside the cgroup namespace, and the kernel gives only the number of
	// levels between their roots. The cgroup is the one at that depth that lists this process.
	stat, _ := fs.ReadFile(root, "proc/self/stat")
	pid, _, _ := strings.Cut(string(stat), " ")
	tops, _ := fs.Glob(root, m.point+strings.ReplaceAll(m.root, "..", "*"))
	for _, top := range tops {
		members, _ := fs.ReadFile(root, path.Join(top, own, "cgroup.procs"))
		if slices.Contains(strings.Fields(string(members)), pid) {
			return strings.CutPrefix(path.Join(top, own), m.point)
		}
	}
	return "", false
}

// ancestors returns the directory of a path below the mount point, and its parents up to there.
func (m mount) ancestors(dir string) (all []string) {
	for dir = path.Join("/", dir); dir != "/"; dir = path.Dir(dir) {
		all = append(all, path.Join(m.point, dir))
	}
	return append(all, m.point)
}
