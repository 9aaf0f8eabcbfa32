// Package opentelemetry turns the calls of Flotilla's Go client into OpenTelemetry spans and
// metrics, which follow the semantic conventions for database clients. Copy it into your program:
//
//	observer, err := opentelemetry.New(otel.GetTracerProvider(), otel.GetMeterProvider())
//	...
//	c, err := client.Open(ctx, endpoints, client.WithObserver(observer))
//
// Each call is a client span under the caller's, and the calls inside a transaction are under the
// transaction's. The metrics are:
//
//	db.client.operation.duration  how long calls took
//	flotilla.client.wait.time     how long they waited, by flotilla.wait.reason
//	flotilla.client.retries       how often they were repeated
package opentelemetry

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	semconv "go.opentelemetry.io/otel/semconv/v1.45.0"
	"go.opentelemetry.io/otel/trace"

	"github.com/flotilla-kv/flotilla/client"
)

const scope = "github.com/flotilla-kv/flotilla/examples/opentelemetry"

// Observer implements [client.Observer].
type Observer struct {
	// RecordKeys adds keys to the spans, and the messages of errors, which quote keys. It is off by
	// default, because keys often identify people. Set it before the client is opened.
	RecordKeys bool

	tracer   trace.Tracer
	duration metric.Float64Histogram
	waited   metric.Float64Counter
	retries  metric.Int64Counter
}

// New returns an observer that records to the given providers.
func New(traces trace.TracerProvider, metrics metric.MeterProvider) (*Observer, error) {
	o := &Observer{tracer: traces.Tracer(scope, trace.WithSchemaURL(semconv.SchemaURL))}
	meter := metrics.Meter(scope, metric.WithSchemaURL(semconv.SchemaURL))
	var errs [3]error
	o.duration, errs[0] = meter.Float64Histogram("db.client.operation.duration",
		metric.WithUnit("s"), metric.WithDescription("How long the client's calls took."),
		metric.WithExplicitBucketBoundaries(0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10))
	o.waited, errs[1] = meter.Float64Counter("flotilla.client.wait.time",
		metric.WithUnit("s"), metric.WithDescription("How long the client's calls waited."))
	o.retries, errs[2] = meter.Int64Counter("flotilla.client.retries",
		metric.WithUnit("{attempt}"), metric.WithDescription("Attempts after a call's first."))
	return o, errors.Join(errs[:]...)
}

// Start implements client.Observer. Samplers see the attributes that it sets.
func (o *Observer) Start(ctx context.Context, call client.Call) context.Context {
	attrs := operation(call)
	if call.Size > 1 {
		attrs = append(attrs, semconv.DBOperationBatchSize(call.Size))
	}
	if o.RecordKeys && call.Key != nil {
		attrs = append(attrs, attribute.String("flotilla.key", text(call.Key)))
	}
	ctx, _ = o.tracer.Start(ctx, call.Name,
		trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(attrs...))
	return ctx
}

// End implements client.Observer.
func (o *Observer) End(ctx context.Context, r client.Report) {
	span := trace.SpanFromContext(ctx)
	if span.IsRecording() {
		o.describe(span, &r)
	}
	span.End()

	// A watch lasts for as long as its caller likes, which says nothing about latency.
	if r.Name != "Watch" {
		o.duration.Record(ctx, (r.Duration - r.InLoop).Seconds(),
			metric.WithAttributes(append(operation(r.Call), result(&r)...)...))
	}
	if r.Attempts > 1 {
		o.retries.Add(ctx, int64(r.Attempts-1), metric.WithAttributes(operation(r.Call)...))
	}
	if strings.HasPrefix(r.Name, "Tx.") {
		return // the transaction's report includes these waits
	}
	for _, w := range waits(&r) {
		if w.time > 0 {
			attrs := append(operation(r.Call), attribute.String("flotilla.wait.reason", w.reason))
			o.waited.Add(ctx, w.time.Seconds(), metric.WithAttributes(attrs...))
		}
	}
}

func (o *Observer) describe(span trace.Span, r *client.Report) {
	span.SetAttributes(result(r)...)
	span.SetAttributes(attribute.Int("flotilla.attempts", r.Attempts),
		attribute.Int("flotilla.requests", r.Requests))
	if strings.HasSuffix(r.Name, "Scan") {
		span.SetAttributes(semconv.DBResponseReturnedRows(r.Rows))
	}
	for _, w := range waits(r) {
		if w.time > 0 {
			span.SetAttributes(attribute.Float64("flotilla.wait."+w.reason, w.time.Seconds()))
		}
	}
	if o.RecordKeys && r.ContendedKey != nil {
		span.SetAttributes(attribute.String("flotilla.contended_key", text(r.ContendedKey)))
	}
	if r.Outcome.Failed() {
		message := ""
		if o.RecordKeys {
			message = r.Err.Error()
		}
		span.SetStatus(codes.Error, message)
	}
}

func operation(call client.Call) []attribute.KeyValue {
	return []attribute.KeyValue{
		semconv.DBSystemNameKey.String("flotilla"), semconv.DBOperationName(call.Name),
	}
}

func result(r *client.Report) []attribute.KeyValue {
	attrs := []attribute.KeyValue{semconv.DBResponseStatusCode(string(r.Outcome))}
	if r.Outcome.Failed() {
		attrs = append(attrs, semconv.ErrorTypeKey.String(string(r.Outcome)))
	}
	return attrs
}

type wait struct {
	reason string
	time   time.Duration
}

func waits(r *client.Report) [5]wait {
	w := r.Waits
	return [...]wait{
		{"lookup", w.Lookup}, {"leader", w.Leader}, {"admission", w.Admission},
		{"locks", w.Locks}, {"backoff", w.Backoff},
	}
}

// text quotes a binary key, because an attribute must be valid UTF-8.
func text(key []byte) string {
	if utf8.Valid(key) {
		return string(key)
	}
	return strconv.Quote(string(key))
}
