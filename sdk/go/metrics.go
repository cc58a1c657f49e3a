package weft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// clientMetrics holds the instruments of the global OpenTelemetry meter provider. They do nothing until the
// application sets one.
type clientMetrics struct {
	sent            metric.Int64Counter
	sendDuration    metric.Float64Histogram
	consumed        metric.Int64Counter
	processDuration metric.Float64Histogram
	connections     metric.Int64UpDownCounter
	reconnections   metric.Int64Counter
}

var systemAttribute = attribute.String("messaging.system", "weft")

func newClientMetrics(provider metric.MeterProvider) *clientMetrics {
	meter := provider.Meter("weft")
	seconds := metric.WithUnit("s")
	messages := metric.WithUnit("{message}")
	connections := metric.WithUnit("{connection}")
	bounds := metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)
	describe := metric.WithDescription
	return &clientMetrics{
		sent:            instrument(meter.Int64Counter("messaging.client.sent.messages", messages, describe("Events whose publish has completed or failed"))),
		sendDuration:    instrument(meter.Float64Histogram("messaging.client.operation.duration", seconds, bounds, describe("Time from the first send of a batch to its result"))),
		consumed:        instrument(meter.Int64Counter("messaging.client.consumed.messages", messages, describe("Events handed to the application"))),
		processDuration: instrument(meter.Float64Histogram("messaging.process.duration", seconds, bounds, describe("Duration of handler calls"))),
		connections:     instrument(meter.Int64UpDownCounter("weft.client.connections", connections, describe("Clients that are connected to a node"))),
		reconnections:   instrument(meter.Int64Counter("weft.client.reconnections", connections, describe("Connections that replaced a lost one"))),
	}
}

// instrument reports a provider's error to OpenTelemetry's error handler. The instrument is usable regardless.
func instrument[T any](created T, err error) T {
	if err != nil {
		otel.Handle(err)
	}
	return created
}

func (m *clientMetrics) connected(isFirst bool) {
	m.connections.Add(context.Background(), 1, metric.WithAttributes(systemAttribute))
	if !isFirst {
		m.reconnections.Add(context.Background(), 1, metric.WithAttributes(systemAttribute))
	}
}

func (m *clientMetrics) disconnected() {
	m.connections.Add(context.Background(), -1, metric.WithAttributes(systemAttribute))
}

// topicMetrics records for one topic and group. Its options are built once, so that a success allocates nothing.
type topicMetrics struct {
	*clientMetrics
	attributes []attribute.KeyValue
	add        []metric.AddOption
	record     []metric.RecordOption
}

// forTopic takes an empty group for a producer or an observer.
func (m *clientMetrics) forTopic(topic, group string) *topicMetrics {
	attributes := []attribute.KeyValue{systemAttribute, attribute.String("messaging.destination.name", topic)}
	if group != "" {
		attributes = append(attributes, attribute.String("messaging.consumer.group.name", group))
	}
	option := metric.WithAttributes(attributes...)
	return &topicMetrics{m, slices.Clip(attributes), []metric.AddOption{option}, []metric.RecordOption{option}}
}

// with returns the attributes plus others, and error.type unless errorType is empty.
func (m *topicMetrics) with(errorType string, others ...attribute.KeyValue) metric.MeasurementOption {
	if errorType != "" {
		others = append(others, attribute.String("error.type", errorType))
	}
	return metric.WithAttributes(append(m.attributes, others...)...)
}

// countSent takes an empty errorType for events that succeeded.
func (m *topicMetrics) countSent(events int, errorType string) {
	if errorType == "" {
		m.sent.Add(context.Background(), int64(events), m.add...)
	} else {
		m.sent.Add(context.Background(), int64(events), m.with(errorType))
	}
}

func (m *topicMetrics) recordSend(duration time.Duration, errorType string) {
	if ctx := context.Background(); m.sendDuration.Enabled(ctx) {
		m.sendDuration.Record(ctx, duration.Seconds(), m.with(errorType, attribute.String("messaging.operation.name", "send")))
	}
}

func (m *topicMetrics) countConsumed() { m.consumed.Add(context.Background(), 1, m.add...) }

func (m *topicMetrics) recordHandler(ctx context.Context, startedAt time.Time, errorType string) {
	switch {
	case !m.processDuration.Enabled(ctx):
	case errorType == "":
		m.processDuration.Record(ctx, time.Since(startedAt).Seconds(), m.record...)
	default:
		m.processDuration.Record(ctx, time.Since(startedAt).Seconds(), m.with(errorType))
	}
}

// errorTypeOf returns the Weft code of an error, or else the name of its type.
func errorTypeOf(err error) string {
	if failure, found := errors.AsType[*Error](err); found {
		return string(failure.Code)
	}
	return fmt.Sprintf("%T", err)
}
