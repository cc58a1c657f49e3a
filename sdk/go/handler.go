package weft

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"
)

// cancelledHandlerGrace is how long closing waits for handlers to react to their cancellation.
const cancelledHandlerGrace = time.Second

// Handler processes one delivery. Returning nil acks it. An error or a panic nacks it, with the message as the reason.
// A handler can also settle the delivery itself.
//
// ctx is cancelled when the delivery becomes stale, with a cause that matches [ErrStaleDelivery].
type Handler func(ctx context.Context, delivery *Delivery) error

// Consume joins a consumer group and runs handler for each event, until ctx ends or the client is closed. It then lets
// running handlers finish and returns nil. See [Consumer] for the errors that end it earlier.
func (c *Client) Consume(ctx context.Context, topic, group string, handler Handler, options ...ConsumerOption) error {
	consumer, err := c.NewConsumer(ctx, topic, group, options...)
	if err == nil {
		return consumer.Handle(ctx, handler)
	}
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

// Handle runs handler like [Client.Consume], and closes the consumer before it returns.
func (c *Consumer) Handle(ctx context.Context, handler Handler) error {
	if handler == nil {
		return errors.Join(invalidArgument("the handler is nil; pass a function"), c.Close())
	}
	parent := context.WithoutCancel(ctx)
	for range c.config.concurrency {
		go c.work(ctx, parent, handler)
	}
	select {
	case <-ctx.Done():
	case <-c.stopped:
	}
	err := c.Close()
	if c.stopReason.Code != ErrClosed {
		return c.stopReason
	}
	return err
}

// work runs handlers one after another until the consumer stops.
func (c *Consumer) work(ctx, parent context.Context, handler Handler) {
	var current *Delivery
	// A handler that panics or calls runtime.Goexit ends this goroutine, so another takes its place.
	defer func() {
		if current == nil {
			return
		}
		reason := fmt.Sprint("the handler panicked: ", recover())
		c.client.config.logger.Error("weft: handler panicked", append(current.logAttributes(), "reason", reason, "stack", string(debug.Stack()))...)
		c.finish(current, errors.New(reason))
		go c.work(ctx, parent, handler)
	}()

	for {
		delivery, err := c.next(ctx, parent, true)
		if err != nil {
			return
		}
		current = delivery
		if err = handler(delivery.ctx, delivery); err != nil {
			// Error is application code too, and panics on a nil pointer.
			err = errors.New(err.Error())
			if delivery.ctx.Err() == nil {
				c.client.config.logger.Warn("weft: handler failed", append(delivery.logAttributes(), "error", err)...)
			}
		}
		current = nil
		c.finish(delivery, err)
	}
}

// finish settles a delivery with its handler's result, unless it is stale or already settled.
func (c *Consumer) finish(delivery *Delivery, result error) {
	if result == nil {
		_ = delivery.Ack()
	} else {
		_ = delivery.Nack(0, result.Error())
	}
	delivery.cancel(nil)

	c.mu.Lock()
	defer c.mu.Unlock()
	delivery.inHandler = false
	if delivery.state == deliveryStale && delivery.key != "" {
		key := topicKey{delivery.subscription, delivery.key}
		if c.staleKeys[key]--; c.staleKeys[key] == 0 {
			delete(c.staleKeys, key)
			notify(c.available)
		}
	}
	if c.handlers--; c.handlers == 0 && c.stopReason != nil {
		notify(c.handlersIdle)
	}
}

func (d *Delivery) logAttributes() []any {
	return []any{"topic", d.subscription.topic, "partition", d.position.partition, "offset", d.position.offset, "attempt", d.attempt}
}
