// buildInterruptible adds this file to cmd/flotilla. It logs each step to $INTERRUPT_LOG, and kills
// the process after the step that $INTERRUPT_AFTER names or numbers.
package main

import (
	"fmt"
	"os"
	"path"
	"strings"
	"sync"
	"syscall"

	"google.golang.org/grpc/binarylog"
	logpb "google.golang.org/grpc/binarylog/grpc_binarylog_v1"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func init() {
	log, err := os.Create(os.Getenv("INTERRUPT_LOG"))
	if err != nil {
		panic(err)
	}
	s := &steps{log: log, counts: map[string]int{}, calls: map[uint64]*call{}}
	binarylog.SetSink(s)
	target.AfterChange = func(verb, name string) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.done(verb + "-" + path.Base(path.Dir(name)))
	}
}

// steps receives gRPC's binary log, which has each response before its caller does.
type steps struct {
	mu     sync.Mutex
	log    *os.File
	counts map[string]int
	total  int
	calls  map[uint64]*call
}

type call struct {
	method string
	reads  bool
	verbs  map[uint64]kv.Verb // of a batch stream, by request ID; 0 for a response
}

// reads lists the calls that are not steps, so that a new call is a step by default.
func reads(method string, request []byte) bool {
	switch path.Base(method) {
	case "Status", "Lookup", "ListRanges", "ShowRange", "Nodes", "Operators", "GetRules", "Copies",
		"ReadCopy", "ShowAccess", "Survey":
		return true
	case "BackupRecords":
		return len(request) == 0
	}
	// The source of a migration is only read.
	return method == "/flotilla.Watch/Stream" || strings.HasPrefix(method, "/etcdserverpb.")
}

func (s *steps) Write(e *logpb.GrpcLogEntry) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	c, data := s.calls[e.CallId], e.GetMessage().GetData()
	request := e.Type == logpb.GrpcLogEntry_EVENT_TYPE_CLIENT_MESSAGE
	switch {
	case e.GetClientHeader() != nil:
		s.calls[e.CallId] = &call{method: e.GetClientHeader().MethodName, verbs: map[uint64]kv.Verb{}}
	case e.GetMessage() == nil:
	case c.method == "/flotilla.KV/Stream":
		s.frame(c, data)
	case request:
		c.reads = reads(c.method, data)
	case !c.reads:
		s.done(path.Base(c.method))
	}
	return nil
}

// frame pairs requests with responses. gRPC logs a request after sending it, so either may be first.
func (s *steps) frame(c *call, data []byte) {
	var f kv.Frame
	if err := kv.DecodeFrame(data, &f); err != nil {
		panic(err)
	}
	pair := func(id uint64, verb kv.Verb) {
		other, found := c.verbs[id]
		if !found {
			c.verbs[id] = verb
			return
		}
		delete(c.verbs, id)
		// A ping has no verb.
		if verb = max(verb, other); verb.Known() && !verb.Reads() && verb != kv.VerbHeartbeat {
			s.done(verb.String())
		}
	}
	for _, r := range f.Requests {
		pair(r.ID, r.Verb)
	}
	for _, r := range f.Responses {
		switch r.Code {
		case kv.CodeNotLeader, kv.CodeWrongRange, kv.CodeUnavailable, kv.CodeOverloaded:
			delete(c.verbs, r.ID) // the client's retry is the step
		default:
			pair(r.ID, 0)
		}
	}
}

func (s *steps) done(kind string) {
	s.counts[kind]++
	step := fmt.Sprintf("%s-%d", kind, s.counts[kind])
	fmt.Fprintln(s.log, step)
	s.total++
	if after := os.Getenv("INTERRUPT_AFTER"); step == after || fmt.Sprint(s.total) == after {
		_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
		select {}
	}
}

func (s *steps) Close() error { return nil }
