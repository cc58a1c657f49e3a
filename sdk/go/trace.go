package weft

import (
	"context"
	"maps"
	"strings"

	"google.golang.org/grpc/metadata"
)

const (
	traceparentHeader = "traceparent"
	tracestateHeader  = "tracestate"
)

// Propagator connects a tracing library. Without one, the SDK passes W3C trace context from a delivery or an incoming
// gRPC call to the events and calls that use its context.
//
// With OpenTelemetry:
//
//	weft.WithPropagator(weft.Propagator{
//		Inject: func(ctx context.Context, headers map[string]string) {
//			otel.GetTextMapPropagator().Inject(ctx, propagation.MapCarrier(headers))
//		},
//		Extract: func(ctx context.Context, headers map[string]string) context.Context {
//			return otel.GetTextMapPropagator().Extract(ctx, propagation.MapCarrier(headers))
//		},
//	})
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

type traceContextKey struct{}

// ContextWithTrace sets the W3C trace context of the events and calls that use the returned context. tracestate may
// be empty.
func ContextWithTrace(ctx context.Context, traceparent, tracestate string) context.Context {
	if traceparent == "" {
		return ctx
	}
	headers := map[string]string{traceparentHeader: traceparent}
	if tracestate != "" {
		headers[tracestateHeader] = tracestate
	}
	return context.WithValue(ctx, traceContextKey{}, headers)
}

// Traceparent returns the event's W3C traceparent header, or "" if it has none.
func (e *Event) Traceparent() string { return e.Headers[traceparentHeader] }

// traceHeaders returns the headers for an outgoing event or call. The caller must not change them.
func (c *Client) traceHeaders(ctx context.Context) map[string]string {
	if inject := c.config.propagator.Inject; inject != nil {
		headers := map[string]string{}
		inject(ctx, headers)
		return headers
	}
	if ctx.Value(traceContextKey{}) == nil {
		if parent := metadata.ValueFromIncomingContext(ctx, traceparentHeader); len(parent) > 0 {
			state := metadata.ValueFromIncomingContext(ctx, tracestateHeader)
			ctx = ContextWithTrace(ctx, parent[0], strings.Join(state, ","))
		}
	}
	headers, _ := ctx.Value(traceContextKey{}).(map[string]string)
	return headers
}

// withTrace returns the headers of an event with the trace context of ctx, unless they have their own.
func (c *Client) withTrace(ctx context.Context, headers map[string]string) map[string]string {
	trace := c.traceHeaders(ctx)
	if len(trace) == 0 || headers[traceparentHeader] != "" {
		return headers
	}
	merged := maps.Clone(trace)
	maps.Copy(merged, headers)
	return merged
}

func (c *Client) extractTrace(ctx context.Context, headers map[string]string) context.Context {
	if extract := c.config.propagator.Extract; extract != nil {
		return extract(ctx, headers)
	}
	return ContextWithTrace(ctx, headers[traceparentHeader], headers[tracestateHeader])
}
