package loadtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	defaultReportEvery = time.Second
	// rangesTimeout is the timeout for listing the store's ranges.
	rangesTimeout = 10 * time.Second
	// warmKeys is the number of keys that each connection reads before an open-loop run.
	warmKeys    = 64
	warmTimeout = 10 * time.Second
	// loadPause is the backoff between attempts to insert a record.
	loadPause = 50 * time.Millisecond
	// maxExamples limits the number of error kinds for which an example is kept.
	maxExamples = 32
	// interrupted is the error kind of operations in flight when the run was stopped.
	interrupted = "interrupted"
)

// run holds the state of a running workload.
type run struct {
	config    Config
	store     Store
	load      bool // retry each record until it is written
	pace      *pacer
	recorders []*recorder
	inserts   *inserts
	gaps      *gaps
	bulk      *bulk         // nil except in a bulk load
	bank      *bank         // nil for other workloads
	tree      *tree         // nil for other workloads
	watchers  *watchers     // nil for other workloads
	done      atomic.Int64  // successes, including the warm-up
	clients   atomic.Int64  // calls of addClient, including those over the limit
	idle      atomic.Int64  // clients waiting for their next operation
	renewals  atomic.Uint64 // node leases that were chosen
	examples  struct {
		sync.Mutex
		text map[string]string // first error of each kind
	}
}

// Run runs a workload on previously loaded records, and reports every second and at the end. If ctx
// is done, the run ends early and still returns a result. An error without a result means that the
// run could not start; an error with a result comes from checking the data (see ErrWrongData).
func Run(ctx context.Context, c Config, s Store, out Reporter) (*Result, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("load test: %w", err)
	}
	_, isEtcd := s.(*Etcd)
	if !isEtcd && (c.Workload.Name == APIServerWorkload || c.Workload.Name == NodeLeasesWorkload) {
		return nil, errNeedsEtcd
	}
	r := newRun(c, s)
	if c.Workload.Name == BankWorkload {
		b, err := openBank(ctx, &c, s)
		if err != nil {
			return nil, fmt.Errorf("load test: %w", err)
		}
		r.bank = b
		r.config.Records = uint64(c.Txns.Accounts)
		r.config.ValueSize = len(strconv.Itoa(openingBalance))
		r.config.KeyPrefix, r.config.OrderedKeys = b.keys.prefix, false
	}
	if c.Workload.Name == FSWorkload {
		t, running, err := openTree(ctx, &c, s)
		if err != nil {
			return nil, fmt.Errorf("load test: %w", err)
		}
		r.tree, ctx, r.config.OrderedKeys = t, running, false
		r.config.Records, r.config.ValueSize = fsDirectories, fsAttributes
	}
	if c.Workload.Name == WatchWorkload || c.Workload.Name == NodeLeasesWorkload {
		running, err := r.openWatchers(ctx)
		if err != nil {
			return nil, fmt.Errorf("load test: %w", err)
		}
		ctx = running
	}
	r.inserts = newInserts(r.config.Records)
	return r.execute(ctx, out)
}

// Load inserts the records from the given index on, retrying each until it is written or ctx is
// done. It returns the index at which to resume an interrupted load, or c.Records if all were
// written.
func Load(
	ctx context.Context, c Config, from uint64, s Store, out Reporter,
) (*Result, uint64, error) {
	if from >= c.Records {
		return nil, 0, fmt.Errorf("load: --from %d must be less than --records %d", from, c.Records)
	}
	r, err := newLoad(c, s, from, c.Records)
	if err != nil {
		return nil, 0, err
	}
	result, err := r.execute(ctx, out)
	return result, r.inserts.contiguous(), err
}

// newLoad returns a run that performs inserts [from, to).
func newLoad(c Config, s Store, from, to uint64) (*run, error) {
	c.Workload, c.Distribution = loading(), Uniform
	c.Duration, c.Warmup = 0, 0
	c.Operations = int64(to - from)
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("load: %w", err)
	}
	r := newRun(c, s)
	r.inserts, r.load = newInserts(from), true
	return r, nil
}

func newRun(c Config, s Store) *run {
	c.ReportEvery = cmp.Or(c.ReportEvery, defaultReportEvery)
	r := &run{config: c, store: s, pace: &pacer{warmup: c.Warmup, limit: c.Operations}}
	if c.Duration > 0 {
		r.pace.end = c.Warmup + c.Duration
	}
	if c.Rate > 0 {
		r.pace.interval = float64(time.Second) / c.Rate
	}
	for range min(c.Clients, maxRecorders, recordersPerCore*runtime.GOMAXPROCS(0)) {
		r.recorders = append(r.recorders, &recorder{})
	}
	r.examples.text = make(map[string]string)
	return r
}

// execute runs the clients and reports until they have ended.
func (r *run) execute(ctx context.Context, out Reporter) (*Result, error) {
	listed, known := r.ranges(ctx)
	begin := listed
	if !known {
		begin = r.config.keys().buckets(r.config.Records)
	}
	r.gaps = newGaps(r.config.Warmup, begin)
	out.Begin(&r.config)
	r.warm(ctx)

	r.pace.start = time.Now()
	if r.bank != nil {
		ctx = r.bank.startAudits(ctx)
	}
	var clients, waiter sync.WaitGroup
	first := r.config.Clients
	if r.config.Rate > 0 {
		first = 1
	}
	for range first {
		r.addClient(ctx, &clients)
	}
	ended := make(chan struct{})
	waiter.Go(func() {
		clients.Wait()
		if r.watchers != nil {
			r.watchers.drain()
		}
		close(ended)
	})
	w := monitor{run: r, out: out}
	w.until(ended)
	waiter.Wait()

	var checked *BankResult
	var watched *WatchResult
	var files *TreeResult
	var err error
	if r.tree != nil {
		files, err = r.tree.close(ctx)
	}
	if r.bank != nil {
		checked, err = r.bank.close(ctx)
	}
	if r.watchers != nil {
		watched, err = r.watchers.close()
		watched.ServerMicros = w.serverMicrosPerEvent()
	}
	var atEnd []Range
	if !errors.Is(err, ErrWrongData) { // report a violation without delay
		// ctx may be done, and the listing has its own timeout.
		atEnd, _ = r.ranges(context.WithoutCancel(ctx))
	}
	result := w.result(listed, atEnd)
	result.Bank, result.Tree, result.Watch = checked, files, watched
	out.End(result)
	return result, err
}

// warm opens the connections before an open-loop run. Operations start on a fixed schedule, so
// connection setup would otherwise count toward their latency.
func (r *run) warm(ctx context.Context) {
	s, ok := r.store.(Warmer)
	if !ok || r.config.Rate == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, warmTimeout)
	defer cancel()
	var keys [][]byte
	for i := range min(r.config.Records, warmKeys) {
		keys = append(keys, r.config.keys().append(nil, i*max(r.config.Records/warmKeys, 1)))
	}
	s.Warm(ctx, keys)
}

// ranges lists the store's ranges. ok is false if the store has none or the request fails.
func (r *run) ranges(ctx context.Context) (all []Range, ok bool) {
	lister, ok := r.store.(RangeLister)
	if !ok {
		return nil, false
	}
	ctx, cancel := context.WithTimeout(ctx, rangesTimeout)
	defer cancel()
	all, err := lister.Ranges(ctx)
	if err != nil {
		r.example("ranges-unknown", err)
		return nil, false
	}
	return all, len(all) > 0
}

// worker is one client. It runs operations sequentially until the run is over.
type worker struct {
	*run
	random  *rand.Rand
	records chooser
	index   uint64 // the current record or batch
	key     []byte
	value   []byte
	to      *recorder
	deadlines
}

// addClient starts another client unless the limit is reached. The closed loop starts all clients
// up front. In the open loop a client starts another when none is idle, so there is one more client
// than the peak number of operations in flight.
func (r *run) addClient(ctx context.Context, clients *sync.WaitGroup) {
	if i := int(r.clients.Add(1)) - 1; i < r.config.Clients {
		clients.Go(func() { r.client(ctx, i, clients) })
	}
}

func (r *run) client(ctx context.Context, i int, all *sync.WaitGroup) {
	w := worker{
		run:     r,
		random:  rand.New(rand.NewPCG(r.config.Seed, uint64(i)+1)),
		records: newChooser(r.config.distribution(), r.config.Records, r.inserts),
		value:   make([]byte, r.config.ValueSize),
		to:      r.recorders[i%len(r.recorders)],
	}
	defer func() { w.deadlines.end() }()
	growStack()
	for now := r.pace.now(); ; {
		r.idle.Add(1)
		intended, ok := r.pace.next(ctx, now)
		idle := r.idle.Add(-1)
		if !ok {
			return
		}
		if idle == 0 && r.config.Rate > 0 {
			r.addClient(ctx, all)
		}
		now = w.operate(ctx, intended)
	}
}

// growStack grows the goroutine's stack, in a single step, to the size that an operation needs.
// Growing it incrementally would cost more than the operation itself. This matters in the open
// loop, which starts many new clients just when the store is already slow.
//
//go:noinline
func growStack() {
	var buf [5 << 10]byte
	runtime.KeepAlive(&buf)
}

// operate runs one operation, records its outcome, and returns its end time.
func (w *worker) operate(ctx context.Context, intended time.Duration) (now time.Duration) {
	o := outcome{operation: w.draw(), intended: intended, warm: intended < w.config.Warmup}
	switch {
	case o.operation == Insert:
		w.index = w.inserts.take()
	case w.config.Workload.Name == NodeLeasesWorkload:
		w.index = w.renewals.Add(1) % w.config.Records
	default:
		w.index = w.records.next(w.random)
	}
	w.key = w.config.keys().append(w.key[:0], w.index)
	now = intended
	if w.pace.interval > 0 {
		now = w.pace.now() // the operation may start late
	}
	for {
		err := w.attempt(ctx, now, &o)
		now = w.pace.now()
		o.latency = now - intended
		o.inWindow = !w.pace.over(now)
		if err == nil {
			w.done.Add(1)
			w.gaps.success(o.operation, w.key, now)
			break
		}
		o.errorKind = w.kind(ctx, err)
		if !w.load || ctx.Err() != nil {
			break
		}
		w.to.add(o) // record the failure, then retry
		o.errorKind = ""
		w.pace.waitUntil(ctx, now+loadPause)
		now = w.pace.now()
	}
	if o.operation == Insert && (o.errorKind == "" || !w.load) {
		w.inserts.finished(w.index)
	}
	w.to.add(o)
	return now
}

func (w *worker) draw() Operation {
	if w.config.Workload.Name == TxnWorkload && w.random.Float64() < w.config.Txns.Share {
		return Transaction
	}
	return w.config.Workload.draw(w.random)
}

// attempt makes one attempt at the operation.
func (w *worker) attempt(ctx context.Context, now time.Duration, o *outcome) (err error) {
	ctx = w.deadlines.next(ctx, now, w.config.Timeout)
	found := true
	switch w.config.Workload.Name {
	case APIServerWorkload:
		found, err = w.asAPIServer(ctx, w.store.(*Etcd), o)
		o.missing = err == nil && !found
		return err
	case MultiGetWorkload:
		o.rows, err = w.getMany(ctx)
		o.missing = err == nil && o.rows != multiGetRows
		return err
	case ScanWorkload:
		o.rows, err = w.scanMany(ctx)
		o.missing = err == nil && o.rows != scanRows
		return err
	case InsertWorkload:
		return w.insertMany(ctx)
	case ObjectsWorkload:
		return w.createObject(ctx, o)
	case CountersWorkload:
		o.rows, err = w.readCounters(ctx)
		return err
	}
	switch o.operation {
	case Read:
		found, err = w.store.Get(ctx, w.key)
	case Scan:
		o.rows, err = w.store.Scan(ctx, w.key, 1+w.random.IntN(maxScanRows))
		found = o.rows > 0
	case ReadModifyWrite:
		fillValue(w.random, w.value, w.config.Compressible)
		found, err = w.store.ReadModifyWrite(ctx, w.key, w.value)
	case Transaction:
		found, err = w.rewrite(ctx, o)
	case Transfer:
		err = w.transfer(ctx, o)
	case Create, Lookup, List, Rename:
		err = w.useTree(ctx, o)
	default:
		if w.watchers != nil {
			return w.publish(ctx, o)
		}
		if w.bulk != nil {
			return w.putBatch(ctx)
		}
		fillValue(w.random, w.value, w.config.Compressible)
		err = w.store.Put(ctx, w.key, w.value)
	}
	o.missing = err == nil && !found
	return err
}

// kind classifies an error. Operations interrupted by the end of the run have their own kind, and
// count as errors.
func (w *worker) kind(ctx context.Context, err error) string {
	if errors.Is(ctx.Err(), context.Canceled) {
		return interrupted
	}
	kind := w.store.ErrorKind(err)
	w.example(kind, err)
	return kind
}

// example records err if it is the first error of its kind.
func (r *run) example(kind string, err error) {
	r.examples.Lock()
	defer r.examples.Unlock()
	if _, seen := r.examples.text[kind]; !seen && len(r.examples.text) < maxExamples {
		r.examples.text[kind] = err.Error()
	}
}
