package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// A section with its default sizes has hung if it exceeds this multiple of its expected time, plus
// the margin.
const hangFactor, hangMargin = 3, 2 * time.Minute

// run measures the selected sections. page lists those that -write needs.
func run(ctx context.Context, o *options, page []section, m machine) (err error) {
	if _, err := os.Stat("test/bench"); err != nil {
		return errors.New("run this command from the repository root")
	}
	if o.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, o.timeout)
		defer cancel()
	}
	if o.write {
		return measureForPage(ctx, o, page, m)
	}
	if err := prepareRun(ctx, o, o.sections); err != nil {
		return err
	}
	fmt.Printf("Machine: %s.\n\n", m.description)
	return measureAll(ctx, o, o.sections, func(section, string) error { return nil })
}

// measureForPage saves each section that passes, and writes the page once all are saved. "all"
// skips the sections that were saved with the same flags. A named section is measured again.
func measureForPage(ctx context.Context, o *options, page []section, m machine) error {
	saved, err := openResults(m)
	if err != nil {
		return err
	}
	if err := checkMarkers(page); err != nil {
		return err
	}
	todo := slices.DeleteFunc(slices.Clone(o.sections), func(s section) bool {
		r, found := saved.load(s.name)
		done := o.all && found && slices.Equal(r.Flags, o.sizes)
		if done {
			logf("%s: already measured", s.name)
		}
		return done
	})
	if err := prepareRun(ctx, o, todo); err != nil {
		return err
	}
	if commit, err := cleanCommit(); err != nil || commit != saved.commit {
		return errors.New("the tree changed while the binaries were built; run this command again")
	}
	o.data = saved.dataDir()
	saved.removeData(o.data)
	err = measureAll(ctx, o, todo, func(s section, text string) error {
		return saved.save(s.name, result{o.sizes, time.Now().Format(time.DateOnly), text})
	})
	if err != nil {
		return fmt.Errorf("%w; the page is unchanged, and \"all -write\" resumes with the results in %s", err, saved.dir)
	}
	saved.removeData("")
	return saved.publish(page)
}

// prepareRun checks that all the sections can run, and builds the binaries.
func prepareRun(ctx context.Context, o *options, todo []section) (err error) {
	var unable []string
	for _, s := range todo {
		if s.needs == nil {
			continue
		}
		b := &bench{options: o.forSection(s), name: s.name}
		if b.execute(ctx, 0, s.needs); b.failed {
			unable = append(unable, s.name)
		}
	}
	if len(unable) > 0 {
		return fmt.Errorf("nothing was measured, because these sections cannot run, for the reasons above: %s", strings.Join(unable, " "))
	}
	if o.bin == "" && len(todo) > 0 {
		o.bin, err = testcluster.BuildCurrent()
	}
	return err
}

// measureAll runs the sections, and calls passed with the tables of each that passes.
func measureAll(
	ctx context.Context, o *options, todo []section, passed func(s section, text string) error,
) error {
	var left time.Duration
	for _, s := range todo {
		left += s.expected()
	}
	var failed []string
	began := time.Now()
	for i, s := range todo {
		if ctx.Err() != nil {
			failed = append(failed, s.name)
			continue
		}
		start, limit, estimate := time.Now(), time.Duration(0), ""
		if s.minutes > 0 && len(o.sizes) == 0 {
			limit = hangFactor*s.expected() + hangMargin
			estimate = fmt.Sprintf("; expected %v, and %v until the end", s.expected(), left)
		}
		logf("%s: starting, %d of %d%s", s.name, i+1, len(todo), estimate)
		text, err := measureSection(ctx, o, s, limit)
		if err == nil {
			err = passed(s, text)
		}
		if err != nil {
			logf("%s: %v", s.name, err)
			failed = append(failed, s.name)
		}
		logf("%s: ended after %v; %v since the start", s.name,
			time.Since(start).Round(time.Second), time.Since(began).Round(time.Second))
		left -= s.expected()
	}
	if len(failed) > 0 {
		return fmt.Errorf("failed or not completed: %s", strings.Join(failed, " "))
	}
	return nil
}

// measureSection runs one section, and prints the rows that it completed.
func measureSection(
	ctx context.Context, o *options, s section, limit time.Duration,
) (text string, err error) {
	b := &bench{options: o.forSection(s), name: s.name}
	b.execute(ctx, limit, s.run)
	// An interrupted load tool still prints a result, so the section may not have noticed.
	failed := b.failed || ctx.Err() != nil
	command := strings.Join(append([]string{"go run ./test/bench", s.name}, o.sizes...), " ")
	if text = render(b.tables, command, failed); text != "" {
		fmt.Printf("## %s\n\n%s\n", s.name, text)
	}
	if failed || text == "" {
		return "", errors.New("no complete result")
	}
	return text, b.missed
}

func logf(format string, args ...any) { fmt.Fprintf(os.Stderr, "bench "+format+"\n", args...) }
