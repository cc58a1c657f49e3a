package weft

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"go.opentelemetry.io/otel"
)

// Client is a connection to a Weft cluster. Create one with [Connect], and share it within the process.
type Client struct {
	config    *clientConfig
	connector *connector
	metrics   *clientMetrics
	// ctx ends when the client has closed.
	ctx      context.Context
	cancel   context.CancelFunc
	shutdown shutdownOnce

	mu        sync.RWMutex
	shared    map[sharedProducerKey]*Producer
	senders   map[sharedProducerKey]*eventSender
	resources [closePhases]map[resource]struct{}
	// warnings has those of the nodes that have been logged.
	warnings map[string]bool
}

// Handlers can publish and calls can start handlers, so producers close last.
const (
	closeFirst = iota
	closeLast
	closePhases
)

// Connect connects to the first node that responds. ctx bounds only this call.
//
// It fails with [ErrUnreachable] if no node responds within the request timeout, and at once if none succeeds
// and one has a TLS or authentication error. It fails with [ErrFeatureLevel] if the cluster runs below feature level 6.
// Afterwards the client reconnects after any error, until it is closed.
func Connect(ctx context.Context, options ...Option) (*Client, error) {
	config, failure := newClientConfig(options)
	if failure != nil {
		return nil, failure
	}
	token, failure := newTokenSource(config)
	if failure != nil {
		return nil, failure
	}

	c := &Client{config: config, metrics: newClientMetrics(otel.GetMeterProvider()), shared: map[sharedProducerKey]*Producer{}}
	c.senders = map[sharedProducerKey]*eventSender{}
	for phase := range c.resources {
		c.resources[phase] = map[resource]struct{}{}
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.connector = startConnector(c.ctx, config, token, c.metrics)

	ctx, cancel := c.withRequestTimeout(ctx)
	defer cancel()
	if _, failure := c.connector.acquire(ctx); failure != nil {
		c.cancel()
		c.connector.tasks.Wait()
		if ctx.Err() != nil {
			return nil, contextError(ctx, failure)
		}
		return nil, failure
	}
	return c, nil
}

// Close closes the client's consumers, registrations and producers gracefully, and then disconnects. It returns an
// error if an event, an ack or a deregistration was still unconfirmed after the close timeout, or if an asynchronous
// publish has failed and nobody has read its receipt.
//
// A handler that calls it waits for itself until the close timeout. To stop from a handler, cancel the context of
// [Client.Consume] or [Consumer.Handle] instead.
func (c *Client) Close() error { return c.Shutdown(context.Background()) }

// Shutdown is like [Client.Close], but gives up when ctx ends. A deadline replaces the close timeout.
func (c *Client) Shutdown(ctx context.Context) error { return c.shutdown.do(ctx, c.shutDown) }

func (c *Client) shutDown(ctx context.Context) error {
	var failures []error
	for phase := range c.resources {
		c.mu.Lock()
		resources := slices.Collect(maps.Keys(c.resources[phase]))
		c.resources[phase] = nil
		c.mu.Unlock()

		results := make(chan error)
		for _, resource := range resources {
			go func() { results <- resource.Shutdown(ctx) }()
		}
		for range resources {
			failures = append(failures, <-results)
		}
	}
	c.cancel()
	c.connector.tasks.Wait()
	return errors.Join(failures...)
}

// track makes the client close a resource. It reports false if it is too late for that.
func (c *Client) track(phase int, tracked resource) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.resources[phase] == nil {
		return false
	}
	c.resources[phase][tracked] = struct{}{}
	return true
}

func (c *Client) untrack(phase int, tracked resource) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.resources[phase], tracked)
}

func (c *Client) withRequestTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, found := ctx.Deadline(); found {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.config.requestTimeout)
}
