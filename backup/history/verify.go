package history

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// maxReported bounds the lists in a Report. Further entries are only counted.
const maxReported = 1000

// VerifyOptions configures Verify. The zero value is valid.
type VerifyOptions struct {
	// TempDir is where a large log is sorted. The default is os.TempDir.
	TempDir string
	// Checkpoint, if not 0, is where the cluster's record says that the log of Timeline ends. It
	// must have been read before Verify is called. Only it can reveal that the newest log files
	// were deleted.
	Timeline   format.Timeline
	Checkpoint hlc.Timestamp
	// Progress, if set, is called with the stored bytes that have been read so far.
	Progress func(bytes int64)
}

// Report is the result of Verify.
type Report struct {
	// Catalog omits what the damage has made unrestorable.
	Catalog *Catalog
	// Objects and Bytes count the objects that were checked.
	Objects, Bytes int64
	// Compared counts the base backups that equal their predecessor plus the log.
	Compared int
	// Unreferenced counts the parts that no base backup or log file uses. They belong to one that
	// is in progress, was interrupted or has expired, or whose manifest was deleted.
	Unreferenced int
	// Problems holds the first of ProblemCount problems.
	Problems     []Problem
	ProblemCount int
	// Foreign holds the first of ForeignCount names that are not part of a backup. They are
	// untrusted text.
	Foreign      []string
	ForeignCount int
}

// Problem is something wrong with a backup.
type Problem struct {
	// Object is the object's name. For a missing log file, it is the beginning of the name.
	Object string
	// Err is a *format.DamageError, a *HoleError or a *MismatchError.
	Err error
}

// Verify reads a whole backup, and writes nothing. It checks the hash and contents of every object,
// that the log has no holes, and that each base backup equals the previous one plus the log. It
// returns an error only if it could not finish; what it finds is in the report.
func Verify(ctx context.Context, b *format.Backup, opts VerifyOptions) (*Report, error) {
	c, err := Load(ctx, b)
	if err != nil {
		return nil, err
	}
	v := &verifier{backup: b, opts: opts, report: &Report{Catalog: c}, named: map[string]bool{}}
	if err := v.findForeign(ctx); err != nil {
		return nil, err
	}
	for i, t := range c.Timelines {
		v.planner = newPlanner(b, t)
		if err := v.checkTimeline(ctx, t); err != nil {
			return nil, err
		}
		if c.Timelines[i], err = v.planner.intact(ctx); err != nil {
			return nil, err
		}
	}
	logEnd := hlc.Timestamp(opts.Timeline) // where the log begins, if it is gone
	for _, t := range c.Timelines {
		if t.ID == opts.Timeline {
			logEnd = max(logEnd, t.Checkpoint)
		}
	}
	if logEnd < opts.Checkpoint {
		err = v.note(&HoleError{opts.Timeline, logEnd, opts.Checkpoint})
	}
	return v.report, err
}

type verifier struct {
	backup  *format.Backup
	opts    VerifyOptions
	report  *Report
	planner *planner        // of the current timeline
	named   map[string]bool // the objects with a problem
	bytes   int64           // read so far, some of them more than once
}

// note records an error that is a problem of the backup, and returns any other.
func (v *verifier) note(err error) error {
	var p Problem
	if e, ok := errors.AsType[*format.DamageError](err); ok {
		p = Problem{e.Name, e}
		_ = v.planner.note(e) // fails only for a mark, which no restore reads
	} else if e, ok := errors.AsType[*HoleError](err); ok {
		p = Problem{e.Name(), e}
	} else if e, ok := errors.AsType[*MismatchError](err); ok {
		p = Problem{e.Base.String(), e}
	} else {
		return err
	}
	if !v.named[p.Object] {
		v.named[p.Object] = true
		if v.report.ProblemCount++; v.report.ProblemCount <= maxReported {
			v.report.Problems = append(v.report.Problems, p)
		}
	}
	return nil
}

// checked records the result of checking an object. One that nothing needs may have been pruned
// since it was listed.
func (v *verifier) checked(size int64, needed bool, err error) error {
	if e, ok := errors.AsType[*format.DamageError](err); ok && e.Reason == "" && !needed {
		return nil
	}
	v.report.Objects, v.report.Bytes = v.report.Objects+1, v.report.Bytes+size
	v.read(size)
	return v.note(err)
}

func (v *verifier) read(size int64) {
	if v.bytes += size; v.opts.Progress != nil {
		v.opts.Progress(v.bytes)
	}
}

func (v *verifier) findForeign(ctx context.Context) error {
	for e, err := range v.backup.Target().List(ctx, "", "") {
		if err != nil {
			return fmt.Errorf("list the backup: %w", err)
		}
		_, isObject := format.ParseName(e.Name)
		_, isMark := format.ParseMark(e.Name)
		if isObject || isMark || format.IsNote(e.Name) || e.Name == format.ConfigName {
			continue
		}
		if v.report.ForeignCount++; v.report.ForeignCount <= maxReported {
			v.report.Foreign = append(v.report.Foreign, e.Name)
		}
	}
	return nil
}

func (v *verifier) checkTimeline(ctx context.Context, t *Timeline) error {
	for _, err := range t.Damage() {
		if err := v.note(err); err != nil {
			return err
		}
	}
	parts, err := v.checkManifests(ctx, t)
	if err != nil {
		return err
	}
	listed, err := v.backup.Parts(ctx, t.ID)
	if err != nil {
		return err
	}
	var sources []source
	for _, o := range t.Logs {
		if o.Kind == format.KindLog {
			sources = append(sources, source{Object: o})
		}
	}
	for _, o := range listed {
		if !parts.seen[o.Name] {
			sources = append(sources, source{Object: o})
			v.report.Unreferenced++
		}
	}
	err = fetchAll(ctx, v.backup, append(sources, parts.sources...), func(d *download) error {
		needed := d.part != nil || d.Kind == format.KindLog && t.needs(d.Object)
		return v.checked(d.Size, needed, d.decode(v.backup))
	})
	if err != nil {
		return err
	}
	return v.compareBases(ctx, t)
}

// needs reports whether a restorable moment depends on the interval of a log file.
func (t *Timeline) needs(file format.Object) bool {
	return slices.ContainsFunc(t.Bases, func(base Base) bool {
		return base.Expired == 0 && file.To > base.From && file.From < t.promised(base)
	})
}

// partSet holds the parts of several manifests, once each.
type partSet struct {
	sources []source
	seen    map[format.Name]bool
}

// checkManifests checks the marks and manifests of a timeline, and returns the parts in use.
func (v *verifier) checkManifests(ctx context.Context, t *Timeline) (partSet, error) {
	set := partSet{seen: map[format.Name]bool{}}
	check := func(o format.Object, needed bool) error {
		parts, err := v.backup.ReadManifest(ctx, o)
		for _, p := range parts {
			if needed && p.Rows > 0 && !set.seen[p.Object.Name] {
				set.seen[p.Object.Name] = true
				set.sources = append(set.sources, source{Object: p.Object, part: &p})
			}
		}
		return v.checked(o.Size, needed, err)
	}
	for _, base := range t.Bases {
		for _, m := range base.marks {
			if err := v.checked(0, false, v.backup.CheckMark(ctx, m)); err != nil {
				return set, err
			}
		}
		if !base.Missing {
			if err := check(base.Object, base.Expired == 0); err != nil {
				return set, err
			}
		}
	}
	for _, o := range t.Logs {
		if o.Kind == format.KindLogManifest {
			if err := check(o, t.needs(o)); err != nil {
				return set, err
			}
		}
	}
	return set, nil
}

func (v *verifier) compareBases(ctx context.Context, t *Timeline) error {
	for _, base := range t.Bases {
		previous, ok := predecessor(t.Bases, base.Name)
		if !ok || base.Expired != 0 || base.Missing {
			continue
		}
		err := compare(ctx, v.backup, t, previous.Object, base.Object, v.opts.TempDir, true, v.read)
		if err == nil {
			v.report.Compared++
		}
		if err := v.note(err); err != nil {
			return err
		}
	}
	return nil
}
