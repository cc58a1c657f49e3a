package weft

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"time"

	"weft.local/weft/weftv1"
)

// Consumer is a member of a consumer group, on one or more topics. Delivery is at least once, and in order per key.
//
// Read it with [Consumer.Handle], [Consumer.Deliveries] or [Consumer.Next]. It reconnects by itself, and waits for a
// rejected certificate or token file to be corrected. It ends only with an error such as [ErrUnknownTopic],
// [ErrUnknownGroup] or [ErrPermissionDenied], with [ErrUnauthenticated] if its token is a fixed string, or with
// [ErrDeadline] if too many handlers hang.
type Consumer struct {
	client        *Client
	group         string
	config        *consumerConfig
	subscriptions []*subscription
	streams       sync.WaitGroup
	// cancel ends ctx, and so the streams, at once.
	ctx      context.Context
	cancel   context.CancelFunc
	shutdown shutdownOnce
	// available wakes one caller of next. stopped is closed when no more deliveries are handed out.
	available chan struct{}
	stopped   chan struct{}

	// mu also guards the subscriptions and their deliveries.
	mu       sync.Mutex
	waiting  []*Delivery
	paused   bool
	prefetch prefetch
	// batchSize is the most deliveries in one call of the handler, or 0 if the application reads in a loop.
	batchSize int
	// calls counts the running calls of the handler, except the hungCalls.
	calls     int
	hungCalls int
	// askers counts the callers that wait for a delivery. isStarved is set if the last one got none.
	askers    int
	isStarved bool
	// loopTookAt is when a loop got its last delivery, until it asks for the next one.
	loopTookAt time.Time
	// stopReason is set before stopped is closed.
	stopReason *Error
	// handlersIdle receives a signal when calls drops to 0 after a stop.
	handlersIdle chan struct{}
	// cancelled has the stale deliveries whose handlers are still running.
	cancelled map[orderingKey][]*Delivery
}

// orderingKey is what must not be handled twice at once: an event's key or, without one, its position.
type orderingKey struct {
	subscription *subscription
	key          string
	position     position
}

func (d *Delivery) orderingKey() orderingKey {
	if d.key == "" {
		return orderingKey{subscription: d.subscription, position: d.position}
	}
	return orderingKey{subscription: d.subscription, key: d.key}
}

// NewConsumer joins a consumer group, which is created if it does not exist. ctx bounds only this call.
func (c *Client) NewConsumer(ctx context.Context, topic, group string, options ...ConsumerOption) (*Consumer, error) {
	config, failure := newConsumerConfig(topic, group, options)
	if failure != nil {
		return nil, failure
	}
	if err := c.applyGroupSettings(ctx, group, config); err != nil {
		return nil, err
	}
	consumer := newConsumer(c, group, config)
	consumer.ctx, consumer.cancel = context.WithCancel(c.ctx)
	for _, subscription := range consumer.subscriptions {
		consumer.streams.Go(func() { subscription.run(consumer.ctx) })
	}
	go consumer.enforceTimeout()
	if !c.track(closeFirst, consumer) {
		consumer.stop(closedError("client"))
	}

	for _, subscription := range consumer.subscriptions {
		select {
		case <-subscription.opened:
		case <-consumer.stopped:
		case <-ctx.Done():
			return nil, errors.Join(contextError(ctx, nil), consumer.Shutdown(ctx))
		}
	}
	select {
	case <-consumer.stopped:
		// Nothing has been acked, so closing cannot fail.
		_ = consumer.Close()
		return nil, consumer.stopReason
	default:
		return consumer, nil
	}
}

// applyGroupSettings runs only before the first stream. Later, it would undo an operator's change.
func (c *Client) applyGroupSettings(ctx context.Context, group string, config *consumerConfig) error {
	if len(config.groupSettings) == 0 {
		return nil
	}
	for _, topic := range config.topics {
		_, err := c.widenGroup(ctx, topic, group, config.groupSettings)
		if errors.Is(err, ErrUnknownGroup) {
			start := func(r *weftv1.CreateGroupRequest) { r.Start = config.start }
			if _, err = c.CreateGroup(ctx, topic, group, append([]GroupOption{start}, config.groupSettings...)...); err != nil {
				// Another consumer may have created the group meanwhile.
				if _, again := c.widenGroup(ctx, topic, group, config.groupSettings); again == nil {
					err = nil
				}
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func newConsumer(client *Client, group string, config *consumerConfig) *Consumer {
	c := &Consumer{
		client:       client,
		group:        group,
		config:       config,
		prefetch:     prefetch{limit: config.prefetch, preferred: map[string]bool{}},
		available:    make(chan struct{}, 1),
		stopped:      make(chan struct{}),
		handlersIdle: make(chan struct{}, 1),
		cancelled:    map[orderingKey][]*Delivery{},
	}
	if config.prioritizes {
		c.prefetch.priorities = config.topics
	}
	for _, topic := range config.topics {
		c.subscriptions = append(c.subscriptions, newSubscription(c, topic))
	}
	return c
}

// Next waits for a delivery, which the caller must settle. It fails with [ErrClosed] after Close. If ctx
// ends first, no delivery is lost.
func (c *Consumer) Next(ctx context.Context) (*Delivery, error) {
	return c.next(ctx, context.WithoutCancel(ctx), false)
}

// Deliveries iterates over deliveries, which the caller must settle. It ends when the consumer is closed. If the
// consumer fails or ctx ends, the last item has the error. Leaving the loop does not close the consumer.
func (c *Consumer) Deliveries(ctx context.Context) iter.Seq2[*Delivery, error] {
	return func(yield func(*Delivery, error) bool) {
		parent := context.WithoutCancel(ctx)
		for {
			delivery, err := c.next(ctx, parent, false)
			if errors.Is(err, ErrClosed) || !yield(delivery, err) || err != nil {
				return
			}
		}
	}
}

// next hands out the oldest delivery that may start, with a context derived from parent.
func (c *Consumer) next(ctx, parent context.Context, forHandler bool) (*Delivery, error) {
	for ctx.Err() == nil {
		c.mu.Lock()
		now := time.Now()
		if !c.loopTookAt.IsZero() {
			c.prefetch.finished(1, now.Sub(c.loopTookAt), 1)
			c.loopTookAt = time.Time{}
		}
		if reason := c.stopReason; reason != nil {
			c.mu.Unlock()
			return nil, reason
		}
		delivery := c.takeWaiting()
		if c.isStarved = delivery == nil; !c.isStarved {
			if forHandler {
				c.calls++
			} else {
				c.loopTookAt = now
			}
			c.handOut(delivery, parent, forHandler, now)
			c.mu.Unlock()
			c.present(delivery)
			return delivery, nil
		}
		c.askers++
		c.demandChanged()
		c.mu.Unlock()

		select {
		case <-c.available:
		case <-c.stopped:
		case <-ctx.Done():
		}
		c.mu.Lock()
		c.askers--
		c.mu.Unlock()
	}
	// This caller may have consumed a signal that another one needs.
	notify(c.available)
	return nil, contextError(ctx, nil)
}

// handOut requires c.mu. It starts the time for which the application may hold a delivery.
func (c *Consumer) handOut(delivery *Delivery, parent context.Context, forHandler bool, now time.Time) {
	delivery.ctx, delivery.cancel = context.WithCancelCause(parent)
	delivery.takenAt = now
	delivery.subscription.taken++
	c.prefetch.started(delivery.subscription.topic)
	c.demandChanged()
	delivery.inHandler = forHandler
}

// present completes handOut without c.mu, because propagators and meters are application code.
func (c *Consumer) present(delivery *Delivery) {
	delivery.ctx = c.client.extractTrace(delivery.ctx, delivery.Headers)
	delivery.subscription.metrics.countConsumed()
}

// mayStart requires c.mu. A cancelled handler blocks its key, and once it is hung, only its own event.
func (c *Consumer) mayStart(delivery *Delivery) bool {
	if c.paused || len(c.cancelled) == 0 {
		return !c.paused
	}
	return !slices.ContainsFunc(c.cancelled[delivery.orderingKey()], func(stale *Delivery) bool {
		return !stale.isHung() || stale.position == delivery.position
	})
}

// takeWaiting requires c.mu.
func (c *Consumer) takeWaiting() *Delivery {
	index := slices.IndexFunc(c.waiting, c.mayStart)
	if index < 0 {
		return nil
	}
	delivery := c.waiting[index]
	copy(c.waiting[1:index+1], c.waiting[:index])
	c.waiting[0] = nil
	c.waiting = c.waiting[1:]
	if len(c.waiting) > 0 {
		notify(c.available)
	}
	return delivery
}

// Pause stops handing out deliveries until [Consumer.Resume]. It does not block, so a handler may call it.
//
// Prefetched events go to the group's other consumers. Deliveries that the application already has can still be
// settled. After that, the consumer leaves the group.
func (c *Consumer) Pause() { c.setPaused(true) }

// Resume continues after [Consumer.Pause].
func (c *Consumer) Resume() { c.setPaused(false) }

// Paused reports whether the consumer is paused.
func (c *Consumer) Paused() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.paused
}

func (c *Consumer) setPaused(paused bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.paused = paused
	for _, subscription := range c.subscriptions {
		notify(subscription.wake)
	}
	notify(c.available)
}

// stop ends the handing out of deliveries. The first reason is kept.
func (c *Consumer) stop(reason *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopReason == nil {
		c.stopReason = reason
		close(c.stopped)
		for _, subscription := range c.subscriptions {
			notify(subscription.wake)
		}
	}
}

// Close leaves the group. It returns prefetched events, waits for running handlers, and cancels those that outlast the
// close timeout. It nacks the deliveries that the application got and has not settled, and waits for the acks to be
// committed. An error means that some were not.
//
// A handler that calls it waits for itself until the close timeout. To stop from a handler, cancel the context of
// [Client.Consume] or [Consumer.Handle] instead.
func (c *Consumer) Close() error { return c.Shutdown(context.Background()) }

// Shutdown is like [Consumer.Close], but gives up when ctx ends. A deadline replaces the close timeout.
func (c *Consumer) Shutdown(ctx context.Context) error { return c.shutdown.do(ctx, c.shutDown) }

func (c *Consumer) shutDown(ctx context.Context) error {
	defer c.client.untrack(closeFirst, c)
	c.stop(closedError("consumer"))
	finishing, stopFinishing := c.client.withCloseTimeout(ctx)
	defer stopFinishing()
	if running := c.awaitHandlers(finishing); running > 0 {
		c.client.config.logger.Warn("weft: cancelling running handlers, whose events will be delivered again; "+
			"to let them finish, raise WithCloseTimeout or the deadline of Shutdown", "group", c.group, "handlers", running)
	}

	c.mu.Lock()
	for _, subscription := range c.subscriptions {
		subscription.leave()
	}
	c.mu.Unlock()
	leaving, stopLeaving := c.client.withCloseTimeout(ctx)
	defer stopLeaving()
	defer context.AfterFunc(leaving, c.cancel)()
	c.streams.Wait()
	c.cancel()

	grace, endGrace := context.WithTimeout(ctx, cancelledHandlerGrace)
	defer endGrace()
	c.awaitHandlers(grace)

	for _, subscription := range c.subscriptions {
		if subscription.lostAcks {
			return newError(ErrOutcomeUnknown, RetryIfIdempotent,
				"the consumer of topic %q closed with unconfirmed acks; their events may be delivered again", subscription.topic)
		}
	}
	return nil
}

// awaitHandlers returns how many handlers are still running when ctx ends.
func (c *Consumer) awaitHandlers(ctx context.Context) int {
	for {
		c.mu.Lock()
		running := c.calls
		c.mu.Unlock()
		if running == 0 {
			// Another caller may be waiting too.
			notify(c.handlersIdle)
			return 0
		}
		select {
		case <-c.handlersIdle:
		case <-ctx.Done():
			return running
		}
	}
}
