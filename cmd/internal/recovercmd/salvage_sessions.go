package recovercmd

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The replicas of the sessions may be behind, ahead, lost or already removed. A key is saved as
// permanent only if nothing suggests an attachment.

// sessionsCover reports whether every session was read from a leader, or from the node whose keys
// are to be saved. Any other replica may be far behind those keys.
func (s *rangeRecovery) sessionsCover(node uint64) bool {
	end := []byte{kv.SessionPrefix}
	for _, r := range s.sessionReplicas {
		d := r.GetRange().GetDescriptor_()
		if (r.GetServes() || r.GetNodeId() == node) && d.Holds(end) {
			end = d.GetEnd()
		}
	}
	return bytes.Compare(end, kv.SessionsEnd()) >= 0
}

func byStart(a, b *adminpb.RangeCopy) int {
	return bytes.Compare(a.GetRange().GetDescriptor_().GetStart(),
		b.GetRange().GetDescriptor_().GetStart())
}

// loadSessions must be called before a replica is removed. The first call reads all reachable
// replicas with sessions. Later calls read that replica again, since it may have been halted since.
func (s *rangeRecovery) loadSessions(ctx context.Context, removed *adminpb.RangeCopy) error {
	s.loading.Lock()
	defer s.loading.Unlock()
	if s.sessionsLoaded {
		return s.reader(removed).AddAttachments(ctx, s.attached)
	}
	request := &adminpb.CopiesRequest{Start: []byte{kv.SessionPrefix}, End: kv.SessionsEnd()}
	reply, err := ops.Call(ctx, s.conn, adminpb.CopiesClient.Copies, request)
	if err != nil {
		return err
	}
	s.sessionReplicas = slices.SortedFunc(slices.Values(reply.GetCopies()), byStart)
	for _, x := range s.sessionReplicas {
		if err := s.reader(x).AddAttachments(ctx, s.attached); err != nil {
			return err
		}
	}
	err = s.addSaved()
	s.sessionsLoaded = err == nil
	return err
}

var recordsFile = regexp.MustCompile(`^r\d+-n\d+\.records$`)

// addSaved adds the attachments of the replicas that earlier runs have removed.
func (s *rangeRecovery) addSaved() error {
	files, err := os.ReadDir(s.saveDir)
	if err != nil && !os.IsNotExist(err) {
		return err
	}
	for _, f := range files {
		if !recordsFile.MatchString(f.Name()) {
			continue
		}
		path := filepath.Join(s.saveDir, f.Name())
		if err := s.addRecords(path); err != nil {
			return fmt.Errorf("read the sessions in %s: %w; repair the file or move it away", path, err)
		}
	}
	return nil
}

func (s *rangeRecovery) addRecords(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close() //nolint:errcheck // only read
	for lines := json.NewDecoder(f); lines.More(); {
		var r salvageRecord
		if err := lines.Decode(&r); err != nil {
			return err
		}
		key, err := hex.DecodeString(r.RowHex)
		if err != nil {
			return err
		}
		row := rows.Row{Key: key, Timestamp: hlc.Timestamp(r.Version), Deleted: r.Deleted}
		if r.Transaction != "" {
			s.attached.AddUnresolved(row, sessions.Replica{})
		} else if err := s.attached.Add(row); err != nil {
			return err
		}
	}
	return nil
}
