package opentelemetry_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/examples/opentelemetry"
)

// record runs a request with a transaction that conflicts once, a missing key and an invalid call.
func record(t *testing.T, keys bool) (spans []sdktrace.ReadOnlySpan, metrics metricdata.ResourceMetrics) {
	recorder, reader := tracetest.NewSpanRecorder(), sdkmetric.NewManualReader()
	traces := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(recorder),
		sdktrace.WithSampler(sdktrace.AlwaysSample()))
	observer, err := opentelemetry.New(traces, sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader)))
	if err != nil {
		t.Fatal(err)
	}
	observer.RecordKeys = keys
	ctx, request := traces.Tracer("test").Start(t.Context(), "request")
	c, err := client.Open(ctx, clienttest.Start(t, 1).Endpoints(), client.WithObserver(observer))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	key, runs := []byte("user/ada\xff"), 0
	err = c.Txn(ctx, func(tx *client.Tx) (err error) {
		_, _ = tx.Get(key)
		if runs++; runs == 1 {
			_, err = c.Put(ctx, key, []byte("secret"))
		}
		tx.Put(key, []byte("secret"))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	_, _ = c.Get(ctx, key, client.AtVersion(0))
	request.End()
	if err := reader.Collect(ctx, &metrics); err != nil {
		t.Fatal(err)
	}
	return recorder.Ended(), metrics
}

func valueOf(set attribute.Set, name attribute.Key) any {
	value, _ := set.Value(name)
	return value.AsInterface()
}

func TestSpansNestUnderTheCallersAndTheTransactions(t *testing.T) {
	spans, _ := record(t, true)
	names := map[trace.SpanID]string{}
	for _, s := range spans {
		names[s.SpanContext().SpanID()] = s.Name()
	}
	var got []string
	for _, s := range spans[:len(spans)-1] {
		attrs := attribute.NewSet(s.Attributes()...)
		got = append(got, fmt.Sprint(names[s.Parent().SpanID()], " > ", s.Name(), " ",
			valueOf(attrs, "db.response.status_code")))
		failed := s.Name() == "Get"
		if s.SpanKind() != trace.SpanKindClient || valueOf(attrs, "db.system.name") != "flotilla" ||
			valueOf(attrs, "db.operation.name") != s.Name() || attrs.HasValue("error.type") != failed ||
			(s.Status().Code == codes.Error) != failed {
			t.Errorf("%s: kind %v, status %v, attributes %v", s.Name(), s.SpanKind(), s.Status(), s.Attributes())
		}
		if s.Name() == "Txn" && (valueOf(attrs, "flotilla.attempts") != int64(2) ||
			valueOf(attrs, "flotilla.contended_key") != `"user/ada\xff"` ||
			!attrs.HasValue("flotilla.wait.locks")) {
			t.Errorf("the transaction has the attributes %v", s.Attributes())
		}
	}
	want := []string{
		"request > Open ok", "Txn > Tx.Get not_found", "request > Put ok", "Txn > Tx.Get ok",
		"request > Txn ok", "request > Get invalid",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the spans %q, want %q", got, want)
	}
}

func TestKeysAreRecordedOnlyOnRequestAndValuesNever(t *testing.T) {
	for _, keys := range []bool{false, true} {
		spans, _ := record(t, keys)
		var all string
		for _, s := range spans {
			all += s.Status().Description
			for _, a := range s.Attributes() {
				all += fmt.Sprintln(a.Value.AsInterface())
			}
		}
		if strings.Contains(all, "user/ada") != keys || strings.Contains(all, "secret") {
			t.Errorf("with RecordKeys %t, the spans have:\n%s", keys, all)
		}
	}
}

func TestMetricsCountCallsRetriesAndWaits(t *testing.T) {
	_, metrics := record(t, false)
	got := map[string]int64{}
	for _, m := range metrics.ScopeMetrics[0].Metrics {
		series := func(set attribute.Set) string { return fmt.Sprint(m.Name, " ", valueOf(set, "db.operation.name")) }
		switch data := m.Data.(type) {
		case metricdata.Histogram[float64]:
			for _, p := range data.DataPoints {
				got[series(p.Attributes)] += int64(p.Count)
			}
		case metricdata.Sum[int64]:
			for _, p := range data.DataPoints {
				if valueOf(p.Attributes, "db.operation.name") == "Txn" { // any request may be sent again
					got[series(p.Attributes)] += p.Value
				}
			}
		case metricdata.Sum[float64]:
			for _, p := range data.DataPoints {
				if valueOf(p.Attributes, "flotilla.wait.reason") == "locks" {
					got[series(p.Attributes)]++
				}
			}
		}
	}
	const duration = "db.client.operation.duration "
	want := map[string]int64{
		duration + "Open": 1, duration + "Txn": 1, duration + "Tx.Get": 2, duration + "Put": 1,
		duration + "Get": 1, "flotilla.client.retries Txn": 1, "flotilla.client.wait.time Txn": 1,
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
