package weft

import (
	"context"
	"slices"
	"time"
)

const (
	batchEventsDefault = 100
	batchWaitDefault   = 100 * time.Millisecond
)

// BatchHandler processes one or more deliveries. Returning nil acks, and an error or a panic nacks, each delivery that
// the handler has not settled itself. Unless the group is unordered, a batch has at most one event per key.
//
// If a batch fails after a redelivery, or in a group that allows only one delivery, the handler is called again with
// each half, so that only an event that fails alone is dead-lettered.
//
// ctx is cancelled when all unsettled deliveries of the batch have become stale. Each [Delivery.Context] has the trace
// context of its event.
type BatchHandler func(ctx context.Context, batch []*Delivery) error

// WithBatch sets when a [BatchHandler] is called: once eventsMax (1 to 10,000) deliveries are waiting, or waitMax after
// the first has arrived. It raises the prefetch limit to fit the batches. Defaults to 100 events and 100 ms.
func WithBatch(eventsMax int, waitMax time.Duration) ConsumerOption {
	return func(c *consumerConfig) { c.batch = &batchLimits{eventsMax, waitMax} }
}

type batchLimits struct {
	eventsMax int
	waitMax   time.Duration
}

// ConsumeBatches is like [Client.Consume], with a handler of batches. [WithConcurrency] counts batches.
func (c *Client) ConsumeBatches(ctx context.Context, topic, group string, handler BatchHandler, options ...ConsumerOption) error {
	options = slices.Concat([]ConsumerOption{WithBatch(batchEventsDefault, batchWaitDefault)}, options)
	return c.consume(ctx, topic, group, options, func(consumer *Consumer) error { return consumer.HandleBatches(ctx, handler) })
}

// HandleBatches runs handler like [Client.ConsumeBatches], and closes the consumer before it returns.
func (c *Consumer) HandleBatches(ctx context.Context, handler BatchHandler) error {
	if handler == nil {
		return c.rejectNilHandler()
	}
	parent := context.WithoutCancel(ctx)
	limits := batchLimits{min(batchEventsDefault, c.config.prefetch), batchWaitDefault}
	if c.config.batch != nil {
		limits = *c.config.batch
	}
	return c.runHandlers(ctx, limits.eventsMax, handlerLoop{
		next: func([]*Delivery) (context.Context, []*Delivery, error) { return c.nextBatch(ctx, parent, limits) },
		// The handler may reorder or keep its slice.
		handle: func(ctx context.Context, batch []*Delivery) error { return handler(ctx, slices.Clone(batch)) },
	})
}

// settleFailed nacks a batch whose handler has failed, or runs its halves if it may hold a poison event.
func (c *Consumer) settleFailed(ctx context.Context, handler BatchHandler, batch []*Delivery, failure error) {
	if _, mustFailAlone := c.unsettled(batch); len(batch) == 1 || !mustFailAlone {
		for _, delivery := range batch {
			_ = delivery.Nack(0, failure.Error())
		}
		return
	}
	for half := range slices.Chunk(batch, (len(batch)+1)/2) {
		remaining, _ := c.unsettled(half)
		if len(remaining) == 0 {
			continue
		}
		if err := c.callAgain(ctx, handler, remaining); err != nil {
			c.settleFailed(ctx, handler, remaining, err)
			continue
		}
		for _, delivery := range remaining {
			_ = delivery.Ack()
		}
	}
}

// unsettled returns the deliveries that are still held. It also reports whether a nack for another event's fault could
// dead-letter one of them, or repeat without end.
func (c *Consumer) unsettled(batch []*Delivery) (held []*Delivery, mustFailAlone bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, delivery := range batch {
		if delivery.state == deliveryHeld {
			held = append(held, delivery)
			mustFailAlone = mustFailAlone || delivery.attempt > 1 || delivery.subscription.maxDeliveries == 1
		}
	}
	return held, mustFailAlone
}

// callAgain runs handler on a goroutine of its own, which a panic or runtime.Goexit may end.
func (c *Consumer) callAgain(ctx context.Context, handler BatchHandler, batch []*Delivery) (failure error) {
	done := make(chan struct{})
	go func() {
		hasReturned := false
		defer func() {
			if !hasReturned {
				failure = c.reportPanic(batch[0], recover())
			}
			close(done)
		}()
		if err := handler(ctx, batch); err != nil {
			failure = c.reportFailure(ctx, batch[0], err)
		}
		hasReturned = true
	}()
	<-done
	return failure
}

// runningBatch is shared by the deliveries of one handler call. The consumer's mutex guards it.
type runningBatch struct {
	held   int
	cancel context.CancelCauseFunc
}

// nextBatch waits until a batch is full or due, and hands it to a handler.
func (c *Consumer) nextBatch(ctx, parent context.Context, limits batchLimits) (context.Context, []*Delivery, error) {
	for ctx.Err() == nil {
		c.mu.Lock()
		if reason := c.stopReason; reason != nil {
			c.mu.Unlock()
			return nil, nil, reason
		}
		var due <-chan time.Time
		if count, oldest := c.countStartable(limits.eventsMax); count > 0 {
			wait := limits.waitMax - time.Since(oldest)
			if count == limits.eventsMax || wait <= 0 {
				batchCtx, batch := c.startBatch(parent, count)
				c.mu.Unlock()
				for _, delivery := range batch {
					c.present(delivery)
				}
				return batchCtx, batch, nil
			}
			due = time.After(wait)
		}
		c.mu.Unlock()

		select {
		case <-c.available:
		case <-due:
		case <-c.stopped:
		case <-ctx.Done():
		}
	}
	return nil, nil, contextError(ctx, nil)
}

// countStartable requires c.mu. It counts up to limit, and returns when the first of those deliveries arrived.
func (c *Consumer) countStartable(limit int) (count int, oldest time.Time) {
	for _, delivery := range c.waiting {
		if !c.mayStart(delivery) {
			continue
		}
		if count++; count == 1 {
			oldest = delivery.receivedAt
		}
		if count == limit {
			break
		}
	}
	return count, oldest
}

// startBatch requires c.mu.
func (c *Consumer) startBatch(parent context.Context, count int) (context.Context, []*Delivery) {
	ctx, cancel := context.WithCancelCause(parent)
	running := &runningBatch{held: count, cancel: cancel}
	batch := make([]*Delivery, count)
	now := time.Now()
	c.calls++
	for index := range batch {
		batch[index] = c.takeWaiting()
		batch[index].batch = running
		c.handOut(batch[index], parent, true, now)
	}
	return ctx, batch
}
