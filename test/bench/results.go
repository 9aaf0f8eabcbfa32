package main

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// resultsRoot has a directory for each commit and machine. Git ignores it.
const resultsRoot = "bin/benchmarks"

// machine identifies the machine. The page shows only its description.
type machine struct{ host, description string }

func thisMachine() machine {
	host, _ := os.Hostname() // without it, the description still tells most machines apart
	e := loadtest.DescribeEnvironment("unused", nil)
	kib, _ := strconv.ParseFloat(strings.TrimSuffix(e.Memory, " kB"), 64)
	system, _, _ := strings.Cut(e.OS, "-")
	return machine{host,
		fmt.Sprintf("%d cores (%s), %.0f GiB, %s, %s", e.CPUs, e.CPUModel, kib/(1<<20), system, e.Go)}
}

// results holds the saved sections of one commit on one machine.
type results struct {
	dir, commit string
	machine     machine
}

// result is a section that passed.
type result struct {
	Flags      []string // see options.sizes
	Date, Text string
}

func openResults(m machine) (*results, error) {
	commit, err := cleanCommit()
	if err != nil {
		return nil, err
	}
	id := sha256.Sum256([]byte(m.host + "\n" + m.description))
	r := &results{filepath.Join(resultsRoot, fmt.Sprintf("%s-%x", commit, id[:4])), commit, m}
	return r, os.MkdirAll(r.dir, 0o755)
}

// cleanCommit returns the current commit. It fails if any file differs from it, except those that
// publish writes.
func cleanCommit() (string, error) {
	commit, err := exec.Command("git", "rev-parse", "HEAD").Output()
	if err != nil {
		return "", fmt.Errorf("-write needs a git checkout: git rev-parse: %w", err)
	}
	changes, err := exec.Command("git", "status", "--porcelain", "--untracked-files=normal",
		"--", ".", ":!"+pagePath, ":!"+readmePath).Output()
	if err != nil {
		return "", fmt.Errorf("git status: %w", err)
	}
	if len(changes) > 0 {
		return "", fmt.Errorf("the page must describe a commit; commit or remove these changes, or omit -write:\n%s", changes)
	}
	return string(commit[:8]), nil
}

func (r *results) path(name string) string { return filepath.Join(r.dir, name+".json") }

// load returns a saved section. A file that was written only in part counts as missing.
func (r *results) load(name string) (saved result, found bool) {
	text, err := os.ReadFile(r.path(name))
	found = err == nil && json.Unmarshal(text, &saved) == nil
	return saved, found
}

func (r *results) save(name string, passed result) error {
	text, err := json.Marshal(passed)
	if err != nil {
		return err
	}
	return os.WriteFile(r.path(name), text, 0o644)
}

// dataDir returns the directory of the datasets that sections share. It outlives a failed run.
func (r *results) dataDir() string { return filepath.Join(r.dir, "data") }

// removeData removes the datasets of every run, except those in the directory keep.
func (*results) removeData(keep string) {
	dirs, _ := filepath.Glob(filepath.Join(resultsRoot, "*", "data")) // the pattern is valid
	for _, dir := range dirs {
		if dir == keep {
			continue
		}
		if err := os.RemoveAll(dir); err != nil {
			logf("cleanup: %v", err)
		}
	}
}

// publish writes the page and the README's figures, if all sections are saved.
func (r *results) publish(page []section) error {
	blocks := map[string]string{}
	var missing, dates []string
	for _, s := range page {
		saved, found := r.load(s.name)
		if !found {
			missing = append(missing, s.name)
		}
		blocks[s.name], dates = saved.Text, append(dates, saved.Date)
	}
	if len(missing) > 0 {
		return fmt.Errorf("the page is unchanged, because this commit and machine have no result for %s; \"all -write\" measures the rest", strings.Join(missing, " "))
	}
	when := slices.Compact([]string{slices.Min(dates), slices.Max(dates)})
	blocks[originBlock] = fmt.Sprintf("Every generated table is from commit %s, measured %s on one machine: %s.\n",
		r.commit, strings.Join(when, " to "), r.machine.description)
	text, err := withBlocks(pagePath, blocks)
	if err != nil {
		return err
	}
	figures, err := headline(text)
	if err != nil {
		return err
	}
	readme, err := withBlocks(readmePath, map[string]string{headlineBlock: figures})
	if err != nil {
		return err
	}
	logf("results: writing %s and %s", pagePath, readmePath)
	return errors.Join(os.WriteFile(pagePath, []byte(text), 0o644),
		os.WriteFile(readmePath, []byte(readme), 0o644))
}
