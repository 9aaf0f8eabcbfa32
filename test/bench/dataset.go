package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// A dataset is a directory with the data directories of a cluster that was loaded and then stopped.
// Measurements run on copies, so every run and every build starts from the same data.

// addressFile lists the addresses of a dataset's nodes, which their data refers to. It is written
// last, and so marks the dataset as complete.
const addressFile = "addresses"

// ensureDataset returns the directory of the dataset with -records records for a store that has not
// been started. If there is none, it loads the store to create it.
func (s *store) ensureDataset() string {
	b, ranges := s.b, cmp.Or(s.b.ranges, defaultRanges)
	name := fmt.Sprintf("%s-%dx%d", s.protocol, b.records, b.valueSize)
	if !s.isEtcd {
		name += fmt.Sprint("-", ranges)
	}
	return s.dataset(name, func() {
		s.launch()
		if !s.isEtcd {
			s.presplit(ranges)
		}
		s.prepare("get")
		s.awaitIdle()
	})
}

// dataset returns the directory of the named dataset. If there is none, it creates it from what
// load leaves in the store.
func (s *store) dataset(name string, load func()) string {
	b := s.b
	if b.data == "" {
		b.data = b.TempDir()
	}
	dir, start := filepath.Join(b.data, name), time.Now()
	if _, err := os.Stat(filepath.Join(dir, addressFile)); err == nil {
		b.Logf("reusing %s", dir)
		return dir
	}
	b.Logf("loading %s", dir)
	b.must(os.RemoveAll(dir))
	load()
	s.kill()
	for _, n := range s.Nodes {
		b.must(cloneDir(n.Data, filepath.Join(dir, fmt.Sprint("n", n.ID))))
	}
	s.discard()
	addresses := []byte(strings.Join(s.addresses, " "))
	b.must(os.WriteFile(filepath.Join(dir, addressFile), addresses, 0o644))
	b.Logf("loaded in %v", time.Since(start).Round(time.Second))
	return dir
}

// restore gives a store that has not been started a copy of a dataset, and the dataset's addresses.
func (s *store) restore(dataset string) {
	text, err := os.ReadFile(filepath.Join(dataset, addressFile))
	s.b.must(err)
	var pairs []string
	for i, address := range strings.Fields(string(text)) {
		l, err := net.Listen("tcp", address)
		if err != nil {
			s.b.Fatalf("%s needs the address that it was loaded on: %v; stop the process that uses it", dataset, err)
		}
		s.b.must(l.Close())
		pairs = append(pairs, s.addresses[i], address)
	}
	replacer := strings.NewReplacer(pairs...)
	replace := func(list []string) {
		for i := range list {
			list[i] = replacer.Replace(list[i])
		}
	}
	replace(s.addresses)
	replace(s.endpoints)
	for _, n := range s.Nodes {
		n.Listen, n.HTTP = replacer.Replace(n.Listen), replacer.Replace(n.HTTP)
		replace(n.Flags)
		s.b.must(cloneDir(filepath.Join(dataset, fmt.Sprint("n", n.ID)), n.Data))
	}
}

// cloneDir copies a directory tree, and leaves it in the page cache, as the restart of a process
// does. It links sstables if it can, because they are immutable.
func cloneDir(from, to string) error {
	return fs.WalkDir(os.DirFS(from), ".", func(name string, entry fs.DirEntry, err error) error {
		source, target := filepath.Join(from, name), filepath.Join(to, name)
		switch {
		case err != nil:
			return err
		case entry.IsDir():
			return os.MkdirAll(target, 0o700)
		case filepath.Ext(name) == ".sst" && os.Link(source, target) == nil:
			_, err := os.ReadFile(target)
			return err
		}
		return copyFile(source, target)
	})
}

// copyFile syncs the copy, so that writing it back does not disturb a measurement.
func copyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer func() { _ = source.Close() }()
	target, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Sync(), target.Close())
}

// evictDir removes the files of a directory tree from the page cache.
func evictDir(dir string) error {
	return filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		return errors.Join(f.Sync(), evict(f), f.Close())
	})
}

// memoryShare returns the bytes of memory for each of three nodes: 30% of the machine's.
func memoryShare() int64 {
	memory := loadtest.DescribeEnvironment("", nil).Memory
	kib, _ := strconv.ParseInt(strings.TrimSuffix(memory, " kB"), 10, 64)
	return kib << 10 * 3 / 10
}

// shareMemory tells Flotilla's nodes their share of the memory. Each would otherwise size its
// caches for the whole machine, and with much data they would exhaust it together.
func (s *store) shareMemory() *store { return s.withMemory(memoryShare()) }

// nodeMemory returns the bytes of memory for each node in the sections that obey -memory.
func (b *bench) nodeMemory() int64 { return cmp.Or(int64(b.memory)<<20, memoryShare()) }

// withMemory makes Flotilla's nodes size their caches and memtables for the given memory.
func (s *store) withMemory(bytes int64) *store {
	if bytes > 0 && !s.isEtcd {
		for _, n := range s.Nodes {
			n.Env = append(n.Env, fmt.Sprint("GOMEMLIMIT=", bytes))
		}
	}
	return s
}
