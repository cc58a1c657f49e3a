package weft

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"weft.local/weft/weftv1"
)

const renewalsPerLease = 3

// RegisterOption configures [Client.Register].
type RegisterOption func(*registerConfig)

type registerConfig struct {
	request *weftv1.RegisterInstanceRequest
	onSlots func(SlotChange)
}

// WithLease sets how long the instance stays registered after its process dies: 1 second to 1 hour. Defaults to
// 10 seconds.
func WithLease(ttl time.Duration) RegisterOption {
	return func(c *registerConfig) { c.request.TtlMs = toMillis(ttl) }
}

// WithWeight sets the instance's relative share of calls: 1 to 10,000. Defaults to 100.
func WithWeight(weight int) RegisterOption {
	return func(c *registerConfig) { c.request.Weight = toUint32(weight) }
}

// WithMetadata sets the labels that select the instance for subsets.
func WithMetadata(labels map[string]string) RegisterOption {
	return func(c *registerConfig) { c.request.Metadata = maps.Clone(labels) }
}

// WithHealthCheck sets the health check. Defaults to a TCP connection every 2 seconds.
func WithHealthCheck(check *weftv1.HealthCheck) RegisterOption {
	return func(c *registerConfig) { c.request.Check = check }
}

// WithInstanceSettings edits the registration request, for settings such as the zone, TLS and aliases.
func WithInstanceSettings(edit func(*weftv1.RegisterInstanceRequest)) RegisterOption {
	return func(c *registerConfig) { edit(c.request) }
}

// OnSlots calls a function when the instance gains or loses slots of a service with key ownership. Calls run one at a
// time. A change can arrive after the first call that it affects, so use it for caches, not for mutual exclusion.
func OnSlots(callback func(SlotChange)) RegisterOption {
	return func(c *registerConfig) { c.onSlots = callback }
}

// Registration is a service instance whose lease is renewed in the background.
type Registration struct {
	client *Client
	config *registerConfig
	id     atomic.Uint64
	// holder distinguishes this registration from others of the same address.
	holder   string
	shutdown shutdownOnce

	stopRenewing context.CancelFunc
	renewing     sync.WaitGroup
	// deregistered tells the slot watch that it ends with its stream. slotsDone is closed when it has ended.
	deregistered atomic.Bool
	ownsSlots    atomic.Bool
	stopWatching context.CancelFunc
	slotsDone    chan struct{}
}

// Register registers the server at address (host:port, as reachable from the nodes) as an instance of a service. ctx
// bounds only this call. After a failover or an expired lease, the instance is registered again. If several
// processes register one address, it stays in service until the last of them has closed its registration.
//
// service is a full gRPC service name such as "shop.Cart", "http:NAME" or "thrift:NAME".
func (c *Client) Register(ctx context.Context, service, address string, options ...RegisterOption) (*Registration, error) {
	request := &weftv1.RegisterInstanceRequest{Service: service, Namespace: c.config.namespace, Address: address, TtlMs: 10_000}
	r := &Registration{client: c, config: &registerConfig{request: request}, slotsDone: make(chan struct{})}
	r.holder = fmt.Sprintf("%016x", rand.Uint64())
	for _, option := range options {
		option(r.config)
	}
	home, err := r.register(ctx)
	if err != nil {
		return nil, err
	}

	renewCtx, stopRenewing := context.WithCancel(c.ctx)
	watchCtx, stopWatching := context.WithCancel(c.ctx)
	r.stopRenewing = stopRenewing
	r.stopWatching = stopWatching
	r.renewing.Go(func() { r.keepRegistered(renewCtx, home) })
	go r.watchSlots(watchCtx)
	if !c.track(closeFirst, r) {
		return nil, errors.Join(closedError("client"), r.Close())
	}
	return r, nil
}

// ID returns the instance ID, which changes if the lease expires and the instance is registered again.
func (r *Registration) ID() uint64 { return r.id.Load() }

// Close deregisters the instance, so that it receives no new calls. Calls in flight continue.
func (r *Registration) Close() error { return r.Shutdown(context.Background()) }

// Shutdown is like [Registration.Close], but gives up when ctx ends. A deadline replaces the close timeout.
func (r *Registration) Shutdown(ctx context.Context) error { return r.shutdown.do(ctx, r.shutDown) }

// Drain deregisters the instance, and then stops a gRPC server once its calls have finished or ctx ends.
func (r *Registration) Drain(ctx context.Context, server *grpc.Server) error {
	defer context.AfterFunc(ctx, server.Stop)()
	err := r.Close()
	server.GracefulStop()
	return err
}

func (r *Registration) shutDown(ctx context.Context) error {
	defer r.client.untrack(closeFirst, r)
	r.stopRenewing()
	r.renewing.Wait()
	ctx, cancel := r.client.withCloseTimeout(ctx)
	defer cancel()

	r.deregistered.Store(true)
	// A request by address would also remove the instance for its other holders.
	request := &weftv1.DeregisterInstanceRequest{Instance: r.ID()}
	_, err := weftv1.NewServicesClient(r.client.idempotent()).DeregisterInstance(r.withHolder(ctx), request)
	if isUnregistered(err) {
		err = nil
	}
	if err == nil {
		// The watch of an address that another process still holds would not end by itself.
		if !r.ownsSlots.Load() {
			r.stopWatching()
		}
		select {
		case <-r.slotsDone:
		case <-ctx.Done():
		}
	}
	r.stopWatching()
	return err
}

// register returns the connection that was current beforehand. The instance's home node is that one or a later one.
func (r *Registration) register(ctx context.Context) (*connection, error) {
	ctx, cancel := r.client.withRequestTimeout(ctx)
	defer cancel()
	conn, failure := r.client.connector.acquire(ctx)
	if failure != nil && ctx.Err() != nil {
		return nil, contextError(ctx, failure)
	} else if failure != nil {
		return nil, failure
	}
	response, err := weftv1.NewServicesClient(r.client.idempotent()).RegisterInstance(r.withHolder(ctx), r.config.request)
	if err != nil {
		return nil, err
	}
	r.id.Store(response.Instance)
	if !response.Healthy {
		r.client.config.logger.Warn("weft: registered instance is not healthy yet", "service", r.config.request.Service, "reason", response.Reason)
	}
	return conn, nil
}

// keepRegistered renews the lease until ctx ends. After a failover it registers again, which makes the new node the
// instance's home node.
func (r *Registration) keepRegistered(ctx context.Context, home *connection) {
	var renewals <-chan time.Time
	if ttl := time.Duration(r.config.request.TtlMs) * time.Millisecond; ttl > 0 {
		ticker := time.NewTicker(ttl / renewalsPerLease)
		defer ticker.Stop()
		renewals = ticker.C
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-home.retired:
		case <-renewals:
			_, err := weftv1.NewServicesClient(r.client.idempotent()).RenewInstance(r.withHolder(ctx), &weftv1.RenewInstanceRequest{Instance: r.ID()})
			if err == nil {
				continue
			}
		}

		for failures := 1; ; failures++ {
			var err error
			if home, err = r.register(ctx); err == nil {
				break
			}
			if !sleep(ctx, backoff(failures, nil)) {
				return
			}
			if failures == 1 || shouldWarn(failures) {
				r.client.config.logger.Warn("weft: cannot register; retrying", "service", r.config.request.Service, "error", err)
			}
		}
	}
}

func (r *Registration) withHolder(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "weft-holder", r.holder)
}

func isUnregistered(err error) bool {
	return errors.Is(err, ErrNotFound) || errors.Is(err, ErrUnknownService)
}
