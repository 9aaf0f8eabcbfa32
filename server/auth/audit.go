package auth

import (
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/readonly"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// At most auditBurst denials per caller are logged within auditWindow, and the rest are only
	// counted, so that a caller that keeps retrying cannot fill the disk.
	auditBurst  = 20
	auditWindow = 10 * time.Second
	// maxAudited limits the number of callers whose denials are counted in one window.
	maxAudited = 10_000
	// maxDetailBytes limits the request details in a log entry.
	maxDetailBytes = 1000
)

// audit logs denied calls and administrative commands.
type audit struct {
	logger *slog.Logger
	file   *auditFile // nil if entries go to the node's log

	listener atomic.Pointer[Listener]

	mu      sync.Mutex
	refusal map[string]*refusedCalls
	window  *time.Timer // ends the current window; nil if none is open
}

// Listener receives the commands that the audit log records. The user is empty without
// authentication. Its functions must not block or keep their arguments.
type Listener struct {
	// Command receives an administrative command, without its secrets, and the outcome.
	Command func(user, address string, command proto.Message, err error)
	// Procedure receives a keyspace procedure before it runs.
	Procedure func(user, address string, head, request []byte)
}

// Notify sets the listener of the audit log.
func (m *Manager) Notify(l Listener) { m.audit.listener.Store(&l) }

func (c *Caller) address() string {
	if c.from == nil {
		return ""
	}
	return c.from.String()
}

type refusedCalls struct{ written, left int }

func newAudit(cfg *Config) (*audit, error) {
	a := &audit{logger: cfg.Logger, refusal: make(map[string]*refusedCalls)}
	if cfg.AuditLog == "" {
		return a, nil
	}
	f := &auditFile{path: cfg.AuditLog, fallback: cfg.Logger}
	if err := f.open(); err != nil {
		return nil, fmt.Errorf("--audit-log: %w", err)
	}
	a.file, a.logger = f, slog.New(slog.NewJSONHandler(f, nil))
	return a, nil
}

func (a *audit) close() error {
	a.endWindow()
	if a.file == nil {
		return nil
	}
	return a.file.close()
}

// auditFile appends each record to the file that has the path at that time, so a rotation needs
// no signal.
type auditFile struct {
	path     string
	fallback *slog.Logger // receives the records that cannot be written

	mu     sync.Mutex
	file   *os.File
	info   os.FileInfo // of file
	closed bool
}

// open opens the file at the path, unless it is open already.
func (f *auditFile) open() error {
	if info, err := os.Stat(f.path); f.closed || err == nil && os.SameFile(info, f.info) {
		return nil
	}
	// Append, because other processes may truncate or write to the file.
	file, err := os.OpenFile(f.path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return readonly.Explain(err)
	}
	if f.file != nil {
		_ = f.file.Close() // writes are not buffered
	}
	f.file = file
	f.info, err = file.Stat()
	return err
}

// Write never fails, because slog would discard the error along with the record.
func (f *auditFile) Write(record []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	err := f.open()
	if err == nil {
		_, err = f.file.Write(record)
	}
	if err != nil {
		f.fallback.Error("cannot write to --audit-log: check the file's owner and the free space",
			"error", err, "record", strings.TrimSpace(string(record)))
	}
	return len(record), nil
}

func (f *auditFile) close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	return f.file.Close()
}

// refused logs a denied call. what and why must contain only data that the caller supplied.
func (a *audit) refused(c *Caller, what, why string) {
	who := c.Name
	if who == "" && c.from != nil {
		who, _, _ = strings.Cut(c.from.String(), ":")
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.window == nil {
		a.window = time.AfterFunc(auditWindow, a.endWindow)
	}
	r := a.refusal[who]
	if r == nil && len(a.refusal) < maxAudited {
		r = &refusedCalls{}
		a.refusal[who] = r
	}
	switch {
	case r == nil:
	case r.written < auditBurst:
		r.written++
		a.logger.Warn("audit: refused", "user", c.Name, "address", c.from, "call", what, "reason", why)
	default:
		r.left++
	}
}

// endWindow ends the current window, and logs the number of suppressed denials.
func (a *audit) endWindow() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.window != nil {
		a.window.Stop()
		a.window = nil
	}
	for who, r := range a.refusal {
		if r.left > 0 {
			a.logger.Warn("audit: refused more", "user", who, "times", r.left)
		}
	}
	clear(a.refusal)
}

// keyspaceChange logs the kind of a keyspace command, without its keys or values.
func (a *audit) keyspaceChange(c *Caller, head, request []byte) {
	if keyspace.FollowsSource(request) {
		return // hundreds a second; the start and the end of the migration are logged
	}
	head, _, _ = kv.CutKeyspaceKey(head) // cannot fail: kvservice has validated the key
	name := head[1 : len(head)-1]
	if l := a.listener.Load(); l != nil {
		l.Procedure(c.User(), c.address(), head, request)
	}
	a.logger.Info("audit: order", "user", c.Name, "address", c.from, "order", "ChangeKeyspace",
		"details", fmt.Sprintf(`{"keyspace":%q,"kind":%q}`, name, keyspace.Kind(request)),
		"outcome", "begun")
}

// command logs an administrative command and its outcome. Read-only requests are not logged.
func (a *audit) command(c *Caller, req any, err error) {
	var order proto.Message
	switch r := req.(type) {
	case *adminpb.SplitRangeRequest, *adminpb.TransferLeaderRequest, *adminpb.SetStandingRequest,
		*adminpb.OperateRequest, *adminpb.PauseRequest, *adminpb.SettleRequest,
		*adminpb.ReadCopyRequest, *adminpb.InviteRequest, *adminpb.RecordPlanRequest,
		*adminpb.FinalizeRequest:
		order = r.(proto.Message)
	case *adminpb.SyncClockRequest:
		if r.GetPhase() == adminpb.SyncPhase_SYNC_PHASE_RENEW {
			return
		}
		order = r
	case *adminpb.RebuildRequest:
		hidden := proto.CloneOf(r)
		hidden.Records = nil // the access list has token hashes
		order = hidden
	case *adminpb.SetRulesRequest:
		if r.GetDryRun() {
			return
		}
		order = r
	case *adminpb.SetQuotasRequest:
		if r.GetDryRun() {
			return
		}
		order = r
	case *adminpb.ChangeAccessRequest:
		hidden := proto.CloneOf(r)
		for _, change := range hidden.GetChanges() {
			if token := change.GetAddToken(); token != nil {
				token.Hash = nil
			}
		}
		order = hidden
	case *adminpb.BackupRecordsRequest:
		if order = auditedRecordChange(r); order == nil {
			return
		}
	case *adminpb.RevokedKeysRequest:
		if len(r.GetAdd()) == 0 {
			return
		}
		order = r
	case *adminpb.CertifyRequest:
		order = &adminpb.CertifyRequest{}
	default:
		return
	}
	if l := a.listener.Load(); l != nil {
		l.Command(c.User(), c.address(), order, err)
	}
	text, jsonErr := protojson.Marshal(order)
	if jsonErr != nil {
		text = []byte(jsonErr.Error())
	}
	outcome := "done"
	if err != nil {
		outcome = status.Convert(err).Message()
	}
	a.logger.Info("audit: order", "user", c.Name, "address", c.from,
		"order", strings.TrimSuffix(string(order.ProtoReflect().Descriptor().Name()), "Request"),
		"details", string(text[:min(len(text), maxDetailBytes)]), "outcome", outcome)
}

// auditedRecordChange returns what to log of a request for the backup records, or nil. Reads and
// renewals, which arrive every few seconds, are not logged. Nor is a restore's state, which may
// contain keys.
func auditedRecordChange(r *adminpb.BackupRecordsRequest) proto.Message {
	puts := r.GetPutBackup() != nil || r.GetPutRestore() != nil
	if r.GetChange() == nil || puts && r.GetExpect() != 0 || r.GetPutMode().GetVersion() != 0 {
		return nil
	}
	hidden := proto.CloneOf(r)
	if restore := hidden.GetPutRestore(); restore != nil {
		restore.State = nil
	}
	return hidden
}
