package weft

import (
	"context"
	"maps"
	"strings"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

const (
	traceparentHeader = "traceparent"
	tracestateHeader  = "tracestate"
	baggageHeader     = "baggage"

	headersMax      = 64
	headersBytesMax = 16 << 10
)

// Propagator replaces the global propagator of OpenTelemetry, for example to connect another tracing library.
//
// By default the SDK uses otel.GetTextMapPropagator, so baggage travels if the application has configured it. If the
// application has set no propagator, the SDK passes on W3C trace context.
type Propagator struct {
	// Inject writes the trace context of ctx into the headers of an outgoing event or call.
	Inject func(ctx context.Context, headers map[string]string)
	// Extract returns ctx with the trace context in the headers of a delivery.
	Extract func(ctx context.Context, headers map[string]string) context.Context
}

// WithPropagator sets the propagator of trace context. A nil function keeps the default behaviour.
func WithPropagator(propagator Propagator) Option {
	return func(c *clientConfig) { c.propagator = propagator }
}

// The values of these keys are W3C headers: those of ContextWithTrace, and those of a delivery.
type (
	explicitTraceKey struct{}
	deliveryTraceKey struct{}
)

// ContextWithTrace sets the W3C trace context of the events and calls that use the returned context. tracestate may
// be empty.
func ContextWithTrace(ctx context.Context, traceparent, tracestate string) context.Context {
	return contextWithTrace(ctx, explicitTraceKey{}, traceparent, tracestate)
}

func contextWithTrace(ctx context.Context, key any, traceparent, tracestate string) context.Context {
	if traceparent == "" {
		return ctx
	}
	headers := map[string]string{traceparentHeader: traceparent}
	if tracestate != "" {
		headers[tracestateHeader] = tracestate
	}
	return context.WithValue(ctx, key, headers)
}

// Traceparent returns the event's W3C traceparent header, or "" if it has none.
func (e *Event) Traceparent() string { return e.Headers[traceparentHeader] }

// lazyCarrier allocates its map on the first Set, because most events have no trace.
type lazyCarrier struct{ propagation.MapCarrier }

func (c *lazyCarrier) Set(name, value string) {
	if c.MapCarrier == nil {
		c.MapCarrier = propagation.MapCarrier{}
	}
	c.MapCarrier[name] = value
}

// traceHeaders returns the headers for an outgoing event or call, in a new map or nil.
func (c *Client) traceHeaders(ctx context.Context) map[string]string {
	if inject := c.config.propagator.Inject; inject != nil {
		headers := map[string]string{}
		inject(ctx, headers)
		return headers
	}
	carrier := &lazyCarrier{}
	global := otel.GetTextMapPropagator()
	global.Inject(ctx, carrier)
	if carrier.MapCarrier == nil && trace.SpanContextFromContext(ctx).IsValid() && len(global.Fields()) == 0 {
		propagation.TraceContext{}.Inject(ctx, carrier)
	}

	headers, _ := ctx.Value(explicitTraceKey{}).(map[string]string)
	if headers == nil && carrier.Get(traceparentHeader) == "" {
		headers = inheritedTrace(ctx)
	}
	if headers != nil {
		delete(carrier.MapCarrier, tracestateHeader)
	}
	for name, value := range headers {
		carrier.Set(name, value)
	}
	return carrier.MapCarrier
}

// inheritedTrace returns the W3C headers of the delivery or incoming gRPC call that ctx belongs to, or nil.
func inheritedTrace(ctx context.Context) map[string]string {
	if ctx.Value(deliveryTraceKey{}) == nil {
		if parent := metadata.ValueFromIncomingContext(ctx, traceparentHeader); len(parent) > 0 {
			state := metadata.ValueFromIncomingContext(ctx, tracestateHeader)
			ctx = contextWithTrace(ctx, deliveryTraceKey{}, parent[0], strings.Join(state, ","))
		}
	}
	headers, _ := ctx.Value(deliveryTraceKey{}).(map[string]string)
	return headers
}

// withTrace returns the headers of an event plus the propagated context of ctx. The event's own headers win. Baggage,
// and then the trace context, is left out if it would make the event exceed the header limits.
func (c *Client) withTrace(ctx context.Context, event *Event) map[string]string {
	merged := c.traceHeaders(ctx)
	if len(merged) == 0 {
		return event.Headers
	}
	if event.Headers[traceparentHeader] != "" {
		delete(merged, tracestateHeader)
	}
	maps.Copy(merged, event.Headers)
	if _, isOwn := event.Headers[baggageHeader]; !isOwn && !fitsHeaderLimits(merged, event.RawHeaders) {
		delete(merged, baggageHeader)
	}
	if !fitsHeaderLimits(merged, event.RawHeaders) {
		return event.Headers
	}
	return merged
}

func fitsHeaderLimits(headers map[string]string, raw []RawHeader) bool {
	bytes := 0
	for name, value := range headers {
		bytes += len(name) + len(value)
	}
	for _, header := range raw {
		bytes += len(header.Name) + len(header.Value)
	}
	return len(headers)+len(raw) <= headersMax && bytes <= headersBytesMax
}

func (c *Client) extractTrace(ctx context.Context, headers map[string]string) context.Context {
	if extract := c.config.propagator.Extract; extract != nil {
		return extract(ctx, headers)
	}
	if len(headers) == 0 {
		return ctx
	}
	propagator := otel.GetTextMapPropagator()
	if headers[traceparentHeader] != "" {
		if len(propagator.Fields()) == 0 {
			propagator = propagation.TraceContext{}
		}
		// The event's trace replaces one that the consumer's context was given.
		ctx = context.WithValue(ctx, explicitTraceKey{}, nil)
		ctx = contextWithTrace(ctx, deliveryTraceKey{}, headers[traceparentHeader], headers[tracestateHeader])
	}
	return propagator.Extract(ctx, propagation.MapCarrier(headers))
}
