package weft

import (
	"context"
	"errors"
	"maps"
	"strconv"
	"strings"
	"testing"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"weft.local/weft/weftv1"
)

const (
	firstTrace  = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	secondTrace = "00-1af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
)

func wantMap[V comparable](t *testing.T, got, expected map[string]V) {
	t.Helper()
	if !maps.Equal(got, expected) {
		t.Fatalf("got %v, want %v", got, expected)
	}
}

func TestUsesW3CTraceContextWithoutAPropagator(t *testing.T) {
	client := &Client{config: &clientConfig{}}
	ctx := client.extractTrace(t.Context(), map[string]string{"traceparent": firstTrace, "baggage": "tenant=acme"})
	if !trace.SpanContextFromContext(ctx).IsValid() {
		t.Fatal("the handler's spans would start a new trace")
	}
	wantMap(t, client.withTrace(ctx, &Event{}), map[string]string{"traceparent": firstTrace})
	wantMap(t, client.withTrace(ContextWithTrace(ctx, secondTrace, ""), &Event{}), map[string]string{"traceparent": secondTrace})
}

func TestBaggageTravelsWithinTheHeaderLimits(t *testing.T) {
	otel.SetTextMapPropagator(propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{}))
	defer otel.SetTextMapPropagator(propagation.NewCompositeTextMapPropagator())
	client := &Client{config: &clientConfig{}}
	received := map[string]string{"traceparent": firstTrace, "tracestate": "a=b", "baggage": "tenant=acme"}
	ctx := client.extractTrace(t.Context(), received)
	if tenant := baggage.FromContext(ctx).Member("tenant").Value(); tenant != "acme" {
		t.Fatalf("the tenant is %q", tenant)
	}
	wantMap(t, client.withTrace(ctx, &Event{}), received)
	own := &Event{Headers: map[string]string{"traceparent": secondTrace}}
	wantMap(t, client.withTrace(ctx, own), map[string]string{"traceparent": secondTrace, "baggage": "tenant=acme"})

	full := &Event{Headers: map[string]string{}}
	for index := range headersMax - 2 {
		full.Headers[strconv.Itoa(index)] = ""
	}
	if headers := client.withTrace(ctx, full); len(headers) != headersMax || headers["traceparent"] != firstTrace {
		t.Fatalf("got %v", headers)
	}
	large := &Event{RawHeaders: []RawHeader{{Name: "a", Value: []byte(strings.Repeat("v", headersBytesMax-1))}}}
	wantMap(t, client.withTrace(ctx, large), nil)
}

// recordingProvider sums counters and counts histogram records, by instrument name and attribute values.
type recordingProvider struct {
	noop.MeterProvider
	totals map[string]int64
}

type recordingMeter struct {
	noop.Meter
	totals map[string]int64
}

type recordingCounter struct {
	noop.Int64Counter
	add func(int64, attribute.Set)
}

type recordingHistogram struct {
	noop.Float64Histogram
	add func(int64, attribute.Set)
}

func (p recordingProvider) Meter(string, ...metric.MeterOption) metric.Meter {
	return recordingMeter{totals: p.totals}
}

func (m recordingMeter) adder(name string) func(int64, attribute.Set) {
	return func(amount int64, attributes attribute.Set) {
		key := name
		for _, pair := range attributes.ToSlice() {
			key += " " + pair.Value.AsString()
		}
		m.totals[key] += amount
	}
}

func (m recordingMeter) Int64Counter(name string, _ ...metric.Int64CounterOption) (metric.Int64Counter, error) {
	return recordingCounter{add: m.adder(name)}, nil
}

func (m recordingMeter) Float64Histogram(name string, _ ...metric.Float64HistogramOption) (metric.Float64Histogram, error) {
	return recordingHistogram{add: m.adder(name)}, nil
}

func (c recordingCounter) Add(_ context.Context, amount int64, options ...metric.AddOption) {
	c.add(amount, metric.NewAddConfig(options).Attributes())
}

func (recordingHistogram) Enabled(context.Context) bool { return true }

func (h recordingHistogram) Record(_ context.Context, _ float64, options ...metric.RecordOption) {
	h.add(1, metric.NewRecordConfig(options).Attributes())
}

func TestRecordsMetrics(t *testing.T) {
	totals := map[string]int64{}
	metrics := newClientMetrics(recordingProvider{totals: totals})
	metrics.connected(true)
	metrics.connected(false)

	producer := newScriptedSession(t, &weftv1.Topic{Partitions: 1})
	producer.metrics = metrics.forTopic("orders", "")
	producer.buffer.metrics = producer.metrics
	for range 4 {
		producer.publish(Event{})
	}
	rejected := &weftv1.RejectedEvent{Index: 1, Error: &weftv1.Error{Code: weftv1.ErrorCode_ERROR_CODE_SCHEMA_MISMATCH}}
	producer.accept(producer.frameAfter(0)[0], 0, rejected)

	consumer := newScriptedConsumer(t)
	consumer.metrics = metrics.forTopic("orders", "billing")
	consumer.deliver("a", 1, 7, 1)
	failure := errors.New("sold out")
	consumer.consumer.finishCall(t.Context(), []*Delivery{consumer.start(1)}, errorTypeOf(failure))

	wantMap(t, totals, map[string]int64{
		"weft.client.reconnections weft":                                     1,
		"messaging.client.sent.messages orders weft":                         3,
		"messaging.client.sent.messages SCHEMA_MISMATCH orders weft":         1,
		"messaging.client.operation.duration orders send weft":               1,
		"messaging.client.consumed.messages billing orders weft":             1,
		"messaging.process.duration *errors.errorString billing orders weft": 1,
	})
}
