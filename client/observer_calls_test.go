package client_test

import (
	"context"
	"go/ast"
	"go/parser"
	"go/token"
	"iter"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// unreported lists the exported methods that never wait for the cluster, and Close.
const unreported = `
	Client.Close Client.ClusterID Client.If Client.NewProgress Choice.Then Choice.Else
	Tx.Put Tx.PutWith Tx.PutIfSpace Tx.Delete Tx.Add Tx.Detach Tx.NoConflict Tx.Snapshot Tx.Version
	Reader.Position Reader.Snapshot Session.Deadline Session.Done Session.Err Session.ID
	Error.Error Error.Unwrap ConflictError.Error ConflictError.Unwrap
	Outcome.Failed SessionID.String Version.Time`

// reportedCall uses one method. want lists its reports, in the order of their ends.
type reportedCall struct {
	want string
	run  func()
}

func first[T any](rows iter.Seq2[T, error]) {
	for range rows {
		return
	}
}

func clientCalls(ctx context.Context, c *client.Client, s *client.Session) map[string]reportedCall {
	k, v, end := []byte("k"), []byte("1"), []byte("l")
	puts := []client.Op{client.PutOp(k, v), client.PutOp([]byte("z"), v)}
	admin := func(context.Context, adminpb.AdminClient) error { return nil }
	return map[string]reportedCall{
		"Client.Get":                 {"Get", func() { _, _ = c.Get(ctx, k, client.AtTime(time.Now())) }},
		"Client.GetAll":              {"GetAll", func() { _, _ = c.GetAll(ctx, k, []byte("z")) }},
		"Client.Put":                 {"Put", func() { _, _ = c.Put(ctx, k, v) }},
		"Client.PutWith":             {"Put", func() { _, _ = c.PutWith(ctx, k, v) }},
		"Client.Delete":              {"Delete", func() { _, _ = c.Delete(ctx, k) }},
		"Client.CompareAndSwap":      {"CompareAndSwap", func() { _, _ = c.CompareAndSwap(ctx, k, v, v) }},
		"Client.Add":                 {"Add", func() { _, _ = c.Add(ctx, k, 1) }},
		"Client.AddWith":             {"Add", func() { _, _ = c.AddWith(ctx, k, 1) }},
		"Client.SetTTL":              {"SetTTL", func() { _, _ = c.SetTTL(ctx, k) }},
		"Client.Batch":               {"Batch", func() { c.Batch(ctx, puts) }},
		"Client.Atomic":              {"Atomic", func() { _, _ = c.Atomic(ctx, puts[:1]) }},
		"Choice.Run":                 {"If", func() { _, _ = c.If().Then(puts...).Then(client.GetOp(k)).Run(ctx) }},
		"Client.Scan":                {"Scan", func() { first(c.Scan(ctx, nil, nil)) }},
		"Client.ScanPrefix":          {"Scan", func() { first(c.ScanPrefix(ctx, k)) }},
		"Client.DeleteRange":         {"DeleteRange", func() { _, _ = c.DeleteRange(ctx, k, end) }},
		"Client.DeletePrefix":        {"DeleteRange", func() { _, _ = c.DeletePrefix(ctx, k) }},
		"Client.DeleteRangeSnapshot": {"DeleteRange", func() { _, _, _ = c.DeleteRangeSnapshot(ctx, k, end) }},
		"Client.Watch":               {"Watch", func() { first(c.Watch(ctx, k, end)) }},
		"Client.WatchPrefix":         {"Watch", func() { first(c.WatchPrefix(ctx, k)) }},
		"Client.WatchKey":            {"Watch", func() { first(c.WatchKey(ctx, k)) }},
		"Client.Admin":               {"Admin", func() { _ = c.Admin(ctx, admin) }},
		"Client.NewSession":          {"NewSession", func() { _, _ = c.NewSession(ctx, time.Minute) }},
		"Client.Sessions":            {"Sessions", func() { first(c.Sessions(ctx)) }},
		"Client.EndSession":          {"EndSession", func() { _, _ = c.EndSession(ctx, s.ID()) }},
		"Client.CleanUpSessions": {"CleanUpSessions", func() {
			_ = c.CleanUpSessions(ctx, []client.SessionID{s.ID()})
		}},
		"Client.CurrentVersion": {"CurrentVersion", func() { _, _ = c.CurrentVersion(ctx, k, end) }},
		"Progress.Request":      {"Progress.Request", func() { _ = c.NewProgress().Request(ctx, 1) }},
		"Progress.Wait": {"Progress.Wait", func() {
			waiting, cancel := context.WithCancel(ctx)
			time.AfterFunc(time.Millisecond, cancel)
			_ = c.NewProgress().Wait(waiting, 1)
		}},
		"Session.Put": {"Session.Put", func() { _, _ = s.Put(ctx, k, v) }},
		"Session.End": {"Session.End", func() { _ = s.End(ctx) }},
	}
}

func transactionCalls(ctx context.Context, c *client.Client, s *client.Session) map[string]reportedCall {
	k, v, end := []byte("k"), []byte("1"), []byte("l")
	inTxn := func(name string, f func(tx *client.Tx)) reportedCall {
		return reportedCall{"Txn/" + name + " Txn", func() {
			_ = c.Txn(ctx, func(tx *client.Tx) error { f(tx); return nil })
		}}
	}
	inView := func(name string, f func(r client.Reader)) reportedCall {
		return reportedCall{"View/" + name + " View", func() {
			_ = c.View(ctx, func(r client.Reader) error { f(r); return nil })
		}}
	}
	begun := func(end func(t *client.Transaction)) reportedCall {
		return reportedCall{"Begin/Tx.Get Begin", func() {
			t := c.Begin(ctx)
			_, _ = t.Get(k)
			end(t)
			t.Rollback()
		}}
	}
	return map[string]reportedCall{
		"Client.Txn": {"Txn", func() { // its commit reads the detached key
			_ = c.Txn(ctx, func(tx *client.Tx) error { tx.Detach(s, k); return nil })
		}},
		"Tx.Get":          inTxn("Tx.Get", func(tx *client.Tx) { _, _ = tx.Get(k) }),
		"Tx.GetAll":       inTxn("Tx.GetAll", func(tx *client.Tx) { _, _ = tx.GetAll(k, end) }),
		"Tx.Scan":         inTxn("Tx.Scan", func(tx *client.Tx) { first(tx.Scan(k, end)) }),
		"Tx.DeleteRange":  inTxn("Tx.DeleteRange", func(tx *client.Tx) { _, _ = tx.DeleteRange(k, end) }),
		"Tx.DeletePrefix": inTxn("Tx.DeleteRange", func(tx *client.Tx) { _, _ = tx.DeletePrefix(k) }),
		"Tx.SetTTL":       inTxn("Tx.SetTTL", func(tx *client.Tx) { _ = tx.SetTTL(k) }),
		"Tx.PutDuring":    inTxn("Tx.PutDuring", func(tx *client.Tx) { _ = tx.PutDuring(s, k, v) }),
		"Tx.Sequence":     inTxn("Tx.Sequence", func(tx *client.Tx) { tx.Add(k, 1); _, _ = tx.Sequence(k, 1) }),
		"Client.View":     inView("Tx.Get", func(r client.Reader) { _, _ = r.Get(end) }),
		"Reader.Get":      inView("Tx.Get", func(r client.Reader) { _, _ = r.Get(k) }),
		"Reader.GetAll":   inView("Tx.GetAll", func(r client.Reader) { _, _ = r.GetAll(k) }),
		"Reader.Scan":     inView("Tx.Scan", func(r client.Reader) { first(r.Scan(k, end)) }),

		"Client.Begin":         begun(func(*client.Transaction) {}),
		"Transaction.Commit":   begun(func(t *client.Transaction) { _ = t.Commit() }),
		"Transaction.Rollback": begun((*client.Transaction).Rollback),
	}
}

func allCalls(ctx context.Context, c *client.Client, s *client.Session) map[string]reportedCall {
	all := clientCalls(ctx, c, s)
	maps.Copy(all, transactionCalls(ctx, c, s))
	return all
}

// exportedMethods reads the source, because reflection cannot list a package's types.
func exportedMethods(t *testing.T) (methods []string) {
	for _, name := range must[[]string](t)(filepath.Glob("*.go")) {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		for _, d := range must[*ast.File](t)(parser.ParseFile(token.NewFileSet(), name, nil, 0)).Decls {
			f, ok := d.(*ast.FuncDecl)
			if !ok || f.Recv == nil || !f.Name.IsExported() {
				continue
			}
			for node := range ast.Preorder(f.Recv.List[0].Type) {
				if receiver, ok := node.(*ast.Ident); ok && receiver.IsExported() {
					methods = append(methods, receiver.Name+"."+f.Name.Name)
				}
			}
		}
	}
	return methods
}

func TestEveryCallIsReportedOnce(t *testing.T) {
	t.Parallel()
	methods := exportedMethods(t)
	synctest.Test(t, func(t *testing.T) {
		f, c, seen := startObserved(t)
		f.Split("m")
		ctx := t.Context()
		listed := slices.AppendSeq(strings.Fields(unreported), maps.Keys(allCalls(ctx, c, nil)))
		for _, method := range listed {
			if !slices.Contains(methods, method) {
				t.Errorf("%s is listed, but is not a method", method)
			}
		}
		for _, method := range methods {
			if !slices.Contains(listed, method) {
				t.Errorf("%s is new: report it as observation.go describes and add it to allCalls, or list it in unreported", method)
			}
			s := must[*client.Session](t)(c.NewSession(ctx, time.Minute))
			call, ok := allCalls(ctx, c, s)[method]
			if !ok {
				continue
			}
			must[client.Version](t)(s.Put(ctx, []byte("k"), []byte("1")))
			seen.take()
			call.run()
			reports, names := seen.take()
			if names != call.want {
				t.Errorf("%s was reported as %q, want %q", method, names, call.want)
			}
			for _, r := range reports {
				sends := r.Name != "Admin" && !strings.HasPrefix(r.Name, "Progress.")
				if r.Outcome.Failed() || sends && (r.Requests == 0 || r.Attempts == 0) {
					t.Errorf("%s: %+v", method, r)
				}
			}
		}
	})
}
