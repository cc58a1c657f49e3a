package weft

import (
	"context"
	"errors"
	"fmt"
	"path"
	"reflect"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// cancelledHandlerGrace is how long handlers get to react to their cancellation.
const cancelledHandlerGrace = time.Second

// Handler processes one delivery. Returning nil acks it. An error or a panic nacks it, with the message as the reason.
// A handler can also settle the delivery itself.
//
// ctx is cancelled when the delivery becomes stale, with a cause that matches [ErrStaleDelivery].
type Handler func(ctx context.Context, delivery *Delivery) error

// Consume joins a consumer group and runs handler for each event, until ctx ends or the client is closed. It then lets
// running handlers finish and returns nil. See [Consumer] for the errors that end it earlier.
//
// When ctx ends, such as at SIGTERM, only a timeout set with [WithCloseTimeout] limits the wait for handlers.
func (c *Client) Consume(ctx context.Context, topic, group string, handler Handler, options ...ConsumerOption) error {
	return c.consume(ctx, topic, group, options, func(consumer *Consumer) error { return consumer.Handle(ctx, handler) })
}

func (c *Client) consume(ctx context.Context, topic, group string, options []ConsumerOption, run func(*Consumer) error) error {
	consumer, err := c.NewConsumer(ctx, topic, group, options...)
	if err == nil {
		return run(consumer)
	}
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

// Handle runs handler like [Client.Consume], and closes the consumer before it returns.
func (c *Consumer) Handle(ctx context.Context, handler Handler) error {
	if handler == nil {
		return c.rejectNilHandler()
	}
	parent := context.WithoutCancel(ctx)
	return c.runHandlers(ctx, 1, handlerLoop{
		next: func(buffer []*Delivery) (context.Context, []*Delivery, error) {
			delivery, err := c.next(ctx, parent, true)
			if err != nil {
				return nil, nil, err
			}
			return delivery.ctx, append(buffer, delivery), nil
		},
		handle: func(ctx context.Context, deliveries []*Delivery) error {
			delivery := deliveries[0]
			err := handler(ctx, delivery)
			if err != nil && errors.Is(err, oversizedResult{delivery}) {
				return c.dropResult(delivery, err)
			}
			return err
		},
	})
}

// dropResult ends a job whose result is too large. The handler has done its work, and a retry would fail again.
func (c *Consumer) dropResult(delivery *Delivery, cause error) error {
	c.mu.Lock()
	isKept := delivery.subscription.keepsResults
	c.mu.Unlock()
	attributes := append(delivery.logAttributes(), "error", cause)
	if isKept {
		c.client.config.logger.Warn("weft: dead-lettering an event whose result cannot be kept", attributes...)
		return delivery.Park("the handler's result cannot be kept: " + cause.Error())
	}
	c.client.config.logger.Warn("weft: acking an event without its result", attributes...)
	return nil
}

func (c *Consumer) rejectNilHandler() error {
	return errors.Join(invalidArgument("the handler is nil; pass a function"), c.Close())
}

// handlerLoop is what differs between handlers of single deliveries and of batches.
type handlerLoop struct {
	// next waits for the arguments of a call. It may use the empty buffer for its result.
	next   func(buffer []*Delivery) (context.Context, []*Delivery, error)
	handle BatchHandler
}

func (c *Consumer) runHandlers(ctx context.Context, batchSize int, loop handlerLoop) error {
	c.mu.Lock()
	c.batchSize = batchSize
	c.demandChanged()
	c.mu.Unlock()
	for range c.config.concurrency {
		go c.work(loop)
	}
	select {
	case <-ctx.Done():
		c.finishJobs()
	case <-c.stopped:
	}
	err := c.Close()
	if c.stopReason.Code != ErrClosed {
		return c.stopReason
	}
	return err
}

// finishJobs waits for the running handlers, unless the application has set a close timeout or closes the consumer.
func (c *Consumer) finishJobs() {
	if !c.client.config.hasCloseTimeout {
		c.stop(closedError("consumer"))
		c.awaitHandlers(c.ctx)
	}
}

// work runs handlers one after another until the consumer stops.
func (c *Consumer) work(loop handlerLoop) {
	w := currentWorker(loop)
	var ctx context.Context
	var current []*Delivery
	// A handler that panics or calls runtime.Goexit ends this goroutine, so another takes its place.
	defer func() {
		if len(current) == 0 {
			return
		}
		failure := c.reportPanic(current[0], recover())
		c.settleFailed(ctx, loop.handle, current, failure)
		c.finishCall(ctx, current, "panic")
		if !w.isHung {
			go c.work(loop)
		}
	}()

	for !w.isHung {
		var err error
		if ctx, current, err = loop.next(current); err != nil {
			return
		}
		c.mu.Lock()
		for _, delivery := range current {
			delivery.worker = w
		}
		c.mu.Unlock()

		errorType := ""
		if err = loop.handle(ctx, current); err != nil {
			errorType = errorTypeOf(err)
			err = c.reportFailure(ctx, current[0], err)
			c.settleFailed(ctx, loop.handle, current, err)
		}
		finished := current
		current = current[:0]
		c.finishCall(ctx, finished, errorType)
		clear(finished)
	}
}

// reportFailure logs a handler's error, and returns the reason for the nack.
func (c *Consumer) reportFailure(ctx context.Context, first *Delivery, err error) error {
	// Error is application code too, and panics on a nil pointer.
	err = errors.New(describeFailure(err))
	if ctx.Err() == nil {
		c.client.config.logger.Warn("weft: handler failed", append(first.logAttributes(), "error", err)...)
	}
	return err
}

// describeFailure returns an error's text, after the type of its outermost cause that has a type of its own.
func describeFailure(err error) string {
	for cause := err; cause != nil; cause = errors.Unwrap(cause) {
		name := strings.TrimPrefix(reflect.TypeOf(cause).String(), "*")
		if !strings.HasPrefix(name, "errors.") && !strings.HasPrefix(name, "fmt.") {
			return name + ": " + err.Error()
		}
	}
	return err.Error()
}

// panicLocation returns where the current panic began, such as " (billing.go:12 in main.charge)".
func panicLocation() string {
	callers := make([]uintptr, 32)
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers)])
	isBelowPanic := false
	for {
		frame, more := frames.Next()
		if isBelowPanic && !strings.HasPrefix(frame.Function, "runtime.") && !strings.HasPrefix(frame.Function, "internal/runtime/") {
			return fmt.Sprintf(" (%s:%d in %s)", path.Base(frame.File), frame.Line, path.Base(frame.Function))
		}
		isBelowPanic = isBelowPanic || frame.Function == "runtime.gopanic" || frame.Function == "runtime.Goexit"
		if !more {
			return ""
		}
	}
}

// reportPanic logs a handler's panic, and returns the reason for the nack.
func (c *Consumer) reportPanic(first *Delivery, recovered any) error {
	location := panicLocation()
	reason := fmt.Sprint("the handler panicked: ", recovered)
	reason = reason[:min(len(reason), max(reasonBytesMax-len(location)-utf8.UTFMax, 0))] + location
	c.client.config.logger.Error("weft: handler panicked", append(first.logAttributes(), "reason", reason, "stack", string(debug.Stack()))...)
	return errors.New(reason)
}

// finishCall records a call under the topic of its first delivery, and ends it.
func (c *Consumer) finishCall(ctx context.Context, deliveries []*Delivery, errorType string) {
	first := deliveries[0]
	first.subscription.metrics.recordHandler(ctx, first.takenAt, errorType)
	c.finish(deliveries...)
	if first.batch != nil {
		first.batch.cancel(nil)
	}
}

// finish ends a call, and acks its deliveries that are still held. A failed call has nacked them all.
func (c *Consumer) finish(deliveries ...*Delivery) {
	elapsed := time.Since(deliveries[0].takenAt)
	// One critical section keeps the window from shrinking between the ack and the end of the call.
	c.mu.Lock()
	defer c.mu.Unlock()
	c.prefetch.finished(len(deliveries), elapsed, c.config.concurrency)
	for _, delivery := range deliveries {
		if delivery.state == deliveryHeld {
			delivery.markSettled()
			delivery.subscription.queueAck(delivery, nil)
		}
		delivery.cancel(nil)
		c.leaveHandler(delivery)
	}
	if deliveries[0].isHung() {
		c.hungCalls--
	} else {
		c.endCall()
	}
}

// endCall requires c.mu.
func (c *Consumer) endCall() {
	if c.calls--; c.calls == 0 && c.stopReason != nil {
		notify(c.handlersIdle)
	}
	c.demandChanged()
}

// leaveHandler requires c.mu.
func (c *Consumer) leaveHandler(delivery *Delivery) {
	delivery.inHandler = false
	if delivery.state != deliveryStale {
		return
	}
	key := delivery.orderingKey()
	c.cancelled[key] = slices.DeleteFunc(c.cancelled[key], func(d *Delivery) bool { return d == delivery })
	if len(c.cancelled[key]) == 0 {
		delete(c.cancelled, key)
	}
	notify(c.available)
}

func (d *Delivery) logAttributes() []any {
	return []any{"topic", d.subscription.topic, "partition", d.position.partition, "offset", d.position.offset, "attempt", d.attempt}
}
