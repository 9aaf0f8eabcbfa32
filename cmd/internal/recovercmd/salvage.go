package recovercmd

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/replicas"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// salvage holds the files that save the data that would be lost by removing a replica. Each row
// that is newer than on the surviving replicas is written to one of them; rows of an unknown kind
// go to the records file.
type salvage struct {
	values  *salvageFile
	deleted *salvageFile
	// unsure holds old values of keys that the surviving replicas lack. The survivors may have
	// deleted such a key and garbage collected its tombstone.
	unsure *salvageFile
	// ephemeral holds keys that are attached to a session. Importing them would make them
	// permanent.
	ephemeral      *salvageFile
	maybeEphemeral *salvageFile // keys that may be attached to a session
	etcd           *salvageFile // keys in etcd keyspaces
	records        *salvageFile // everything else

	attached *sessions.Index
	cursor   *sessions.Cursor
	// informed is set if attached must have the attachments of the replica's keys.
	informed bool
	warnings []string
}

// add saves theirs, a row of the removed replica, if it is newer than ours, the newest surviving
// row. collected is the survivors' GC threshold.
func (s *salvage) add(ctx context.Context, theirs, ours *adminpb.CopyRow, collected uint64) error {
	key := theirs.GetKey()
	if warning := rollbackWarning(theirs, ours); warning != "" {
		s.warnings = append(s.warnings, warning)
	}
	if theirs.GetVersion() <= ours.GetVersion() ||
		theirs.GetDeleted() && (ours == nil || ours.GetDeleted()) {
		return nil
	}
	unsure := ours == nil && theirs.GetVersion() <= collected
	user, isUser := kv.StripUserKey(key)
	if !isUser {
		r := newSalvageRecord(theirs)
		if r.Unsure = unsure; r.Kind == kindEtcdKey {
			return s.etcd.addJSON(r)
		}
		return s.records.addJSON(r)
	}
	row := client.KeyValue{
		Key: user, Value: theirs.GetValue(), Expires: kv.ExpiryTime(theirs.GetExpiry()),
	}
	switch m, err := s.attached.FindWith(ctx, s.cursor, key, hlc.Timestamp(theirs.GetVersion())); {
	case err != nil:
		return err
	case theirs.GetDeleted():
		return s.deleted.add(row)
	case m.Attached:
		return s.ephemeral.add(row)
	case !s.informed || m.Possible:
		return s.maybeEphemeral.add(row)
	case unsure:
		return s.unsure.add(row)
	}
	return s.values.add(row)
}

func (s *rangeRecovery) reader(x *adminpb.RangeCopy) *replicas.Reader {
	return &replicas.Reader{Conn: s.conn, Replica: x, KeepAlive: s.keepAlive}
}

// survivorReaders returns readers for the surviving replicas that overlap a replica that is about
// to be removed. For each range, it picks the replica on the kept node or, failing that, one that
// has not diverged.
func (s *rangeRecovery) survivorReaders(
	gone *adminpb.RangeCopy, found []*adminpb.RangeCopy,
) (readers []*replicas.Reader) {
	from, span := make(map[uint64]*adminpb.RangeCopy), gone.GetRange().GetDescriptor_()
	for _, x := range found {
		d := x.GetRange().GetDescriptor_()
		if bytes.Compare(d.GetStart(), span.GetEnd()) < 0 &&
			bytes.Compare(span.GetStart(), d.GetEnd()) < 0 && (x.GetNodeId() == s.keep ||
			x.GetContest() == nil && from[d.GetRangeId()].GetNodeId() != s.keep) {
			from[d.GetRangeId()] = x
		}
	}
	for _, id := range slices.Sorted(maps.Keys(from)) {
		readers = append(readers, s.reader(from[id]))
	}
	return readers
}

// saveNewer saves the data in replica x that is newer than that of the surviving replicas.
func (s *worker) saveNewer(
	ctx context.Context, x *adminpb.RangeCopy, found []*adminpb.RangeCopy,
) error {
	a, keep, id, from := s.app, s.keep, rangeOf(x), x.GetNodeId()
	if err := s.loadSessions(ctx, x); err != nil {
		return err
	}
	name := filepath.Join(s.saveDir, fmt.Sprintf("r%d-n%d", id, from))
	// Use the .jsonl extension only for files intended for kv import, because scripts import every
	// such file.
	n := salvage{
		values:    &salvageFile{app: a, path: name + ".jsonl", write: kvfile.WriteJSON},
		deleted:   &salvageFile{app: a, path: name + ".deleted", write: kvfile.HexKeys(kvfile.WriteKey)},
		unsure:    &salvageFile{app: a, path: name + ".unsure.jsonl", write: kvfile.WriteJSON},
		ephemeral: &salvageFile{app: a, path: name + ".ephemeral", write: kvfile.WriteJSON},
		etcd:      &salvageFile{app: a, path: name + ".etcd"},
		records:   &salvageFile{app: a, path: name + ".records"},

		maybeEphemeral: &salvageFile{app: a, path: name + ".maybe-ephemeral", write: kvfile.WriteJSON},
		attached:       s.attached, cursor: &s.cursor, informed: s.sessionsCover(from),
	}
	others := s.survivorReaders(x, found)
	readers := append(slices.Clone(others), s.reader(x))
	err := replicas.Walk(ctx, readers, func(key []byte, rows []*adminpb.CopyRow) error {
		ours, collected := (*adminpb.CopyRow)(nil), uint64(0)
		for i, c := range others {
			if rows[i].GetVersion() > ours.GetVersion() {
				ours = rows[i]
			}
			if c.Holds(key) {
				collected = max(collected, c.Threshold)
			}
		}
		return n.add(ctx, rows[len(others)], ours, collected)
	})
	if err == nil {
		// A transaction is acknowledged before its locks are resolved, so they may be the replica's
		// only trace of an acknowledged write.
		err = s.reader(x).Intents(ctx, func(i *adminpb.CopyIntent) error {
			return n.records.addJSON(newIntentRecord(i))
		})
	}
	if err := n.finish(s.logf, from, keep, err); err != nil {
		return err
	}
	for _, warning := range n.warnings {
		s.warnf("n%d %s", from, warning)
	}
	return nil
}

// finish completes the files and reports their contents. If err is set, it discards them instead.
func (s *salvage) finish(logf func(string, ...any), from, keep uint64, err error) error {
	for _, f := range []struct {
		file         *salvageFile
		noun, format string
	}{
		{s.values, "value", "n%d has %s newer than n%d%s"},
		{s.deleted, "key", "n%d has deleted %s that n%d still has%s"},
		{s.unsure, "old value", "n%d has %s of keys that n%d lacks and may have deleted long ago%s"},
		{s.ephemeral, "session key", "n%d has %s newer than n%d%s"},
		{s.maybeEphemeral, "value", "n%d has %s newer than n%d that may belong to sessions, such as locks%s"},
		{s.etcd, "etcd key", "n%d has %s newer than n%d%s"},
		{s.records, "other record", "n%d has %s that n%d may lack%s"},
	} {
		// Report "0 values" only if no session keys, etcd keys or other records were saved;
		// otherwise it would suggest that the replica has no newer data.
		show := f.file.count > 0 || f.file == s.values &&
			s.ephemeral.count+s.maybeEphemeral.count+s.etcd.count+s.records.count == 0
		if err = f.file.finish(err); err == nil && show {
			logf(f.format, from, humanize.Plural(f.file.count, f.noun), keep, f.file.where())
		}
	}
	return err
}

// salvageFile is an output file that is created on the first write.
type salvageFile struct {
	app   *cli.App
	path  string
	write kvfile.RowWriter
	out   *cli.OutFile
	buf   *bufio.Writer
	count int64
}

func (s *salvageFile) add(row client.KeyValue) error {
	if err := s.next(); err != nil {
		return err
	}
	return s.write(s.buf, row)
}

func (s *salvageFile) addJSON(line any) error {
	if err := s.next(); err != nil {
		return err
	}
	e := json.NewEncoder(s.buf)
	e.SetEscapeHTML(false)
	return e.Encode(line)
}

// next increments the line count, creating the file on the first call.
func (s *salvageFile) next() (err error) {
	if s.out == nil {
		if s.out, err = s.app.CreateFile(s.path); err != nil {
			return err
		}
		s.buf = bufio.NewWriterSize(s.out, cli.OutputBuffer)
	}
	s.count++
	return nil
}

func (s *salvageFile) finish(err error) error {
	if s.out == nil {
		return err
	}
	if err == nil {
		err = s.buf.Flush()
	}
	return s.out.Finish(err)
}

func (s *salvageFile) where() string {
	if s.count == 0 {
		return ""
	}
	return ", saved in " + s.path
}
