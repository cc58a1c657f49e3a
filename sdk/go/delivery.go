package weft

import (
	"bytes"
	"context"
	"math"
	"strings"
	"time"

	"weft.local/weft/weftv1"
)

const (
	resultBytesMax = 4 << 10
	reasonBytesMax = 1024
	nackDelayMax   = math.MaxUint32 * time.Millisecond
)

type deliveryState uint8

const (
	deliveryHeld deliveryState = iota
	deliverySettled
	deliveryStale
)

// Delivery is an event given to a consumer group. Its ack deadline is extended until it is settled with Ack, Nack,
// Postpone or Park. Only the first of these calls has an effect. A later ack with outputs or a result, which would be
// dropped, fails with [ErrInvalidArgument].
//
// A delivery becomes stale when this consumer loses it, as by a node's crash, the timeout or the job's cancellation.
// Its context is then cancelled, and settling it fails with [ErrStaleDelivery].
type Delivery struct {
	Record
	// Attempt counts the deliveries of this event, starting at 1.
	Attempt int

	// subscription is nil in a test, whose fake may record the settlement.
	subscription *subscription
	fake         *Settlement
	// position and key are private copies, because the application may change the Record.
	position   position
	generation generation
	attempt    uint32
	key        string
	receivedAt time.Time

	// The consumer's mutex guards the remaining fields.
	state deliveryState
	// takenAt is zero while the delivery waits in the prefetch queue.
	takenAt   time.Time
	inHandler bool
	worker    *worker
	batch     *runningBatch
	ctx       context.Context
	cancel    context.CancelCauseFunc
	ack       *ackBatch
	// failedAt is when the delivery became stale in its handler, or that handler last caused the nack of a redelivery.
	failedAt time.Time
}

// Context returns a context with the event's trace context. It is cancelled when the delivery becomes stale.
func (d *Delivery) Context() context.Context {
	if d.ctx == nil {
		return context.Background()
	}
	return d.ctx
}

// Ack marks the event as processed. It does not block; [Delivery.Confirm] waits for the cluster.
func (d *Delivery) Ack() error { return d.AckWithResult(nil) }

// AckWithResult acks with a result of at most 4 KiB, for a publisher that waits with [AckHandled]. A larger one fails
// with [ErrTooLarge]. If a [Handler] returns that error, the event is acked without a result, or dead-lettered
// if its group keeps results.
func (d *Delivery) AckWithResult(result []byte) error {
	if len(result) > resultBytesMax {
		failure := newError(ErrTooLarge, RetryNever, "the result has %d bytes; shrink it to %d", len(result), resultBytesMax)
		failure.cause = oversizedResult{d}
		return failure
	}
	if d.subscription == nil {
		return d.fake.record(Settlement{Acked: true, Result: bytes.Clone(result)})
	}
	return d.settle(len(result) > 0, func() { d.subscription.queueAck(d, result) })
}

// oversizedResult is the cause of the error that AckWithResult has returned for one delivery.
type oversizedResult struct{ delivery *Delivery }

func (oversizedResult) Error() string { return "the result is too large" }

// Nack has the event delivered again after a delay. A delay of 0 selects the group's backoff. The reason is recorded
// if the event is dead-lettered.
//
// A delay above 49 days (2^32-1 ms) fails with [ErrInvalidArgument], and the event is retried after the group's
// backoff, with that error as the reason.
func (d *Delivery) Nack(delay time.Duration, reason string) error {
	return d.nack(&weftv1.NackFrame{}, delay, reason)
}

// Postpone has the event delivered again after a delay, without using an attempt. A delay above 49 days fails as in
// [Delivery.Nack].
func (d *Delivery) Postpone(delay time.Duration) error {
	return d.nack(&weftv1.NackFrame{Postpone: true}, delay, "")
}

// Park moves the event to the group's dead-letter topic.
func (d *Delivery) Park(reason string) error { return d.nack(&weftv1.NackFrame{Park: true}, 0, reason) }

// Confirm waits until the delivery's ack is committed. After an error, the event may be delivered again.
func (d *Delivery) Confirm(ctx context.Context) error {
	if d.subscription == nil {
		return nil
	}
	d.subscription.consumer.mu.Lock()
	batch := d.ack
	state := d.state
	d.subscription.consumer.mu.Unlock()
	if state == deliveryStale {
		return errStale
	} else if batch == nil {
		return newError(ErrFailedPrecondition, RetryNever, "the delivery is not acked; call Ack before Confirm")
	}
	select {
	case <-batch.done:
		return batch.errorFor(d)
	case <-ctx.Done():
		return contextError(ctx, nil)
	}
}

var errStale = newError(ErrStaleDelivery, RetryNever, "the delivery is stale; unless it was cancelled, the event is delivered again")

var errSettled = invalidArgument("the delivery is already settled; pass all outputs and the result to its first ack")

func (d *Delivery) nack(frame *weftv1.NackFrame, delay time.Duration, reason string) error {
	if delay > nackDelayMax {
		// Otherwise a handler that ignores the error would ack the event.
		err := invalidArgument("the delay is %v; use at most 49 days", delay)
		_ = d.nack(&weftv1.NackFrame{}, 0, err.Error())
		return err
	}
	frame.DelayMs = toMillis(delay)
	frame.Reason = strings.ToValidUTF8(reason[:min(len(reason), reasonBytesMax)], "\ufffd")
	if d.subscription == nil {
		delay = time.Duration(frame.DelayMs) * time.Millisecond
		return d.fake.record(Settlement{
			Nacked: !frame.Park && !frame.Postpone, Postponed: frame.Postpone, Parked: frame.Park, Delay: delay, Reason: frame.Reason,
		})
	}
	frame.Ranges = []*weftv1.OffsetRange{d.offsetRange()}
	return d.settle(false, func() { d.subscription.queueNack(frame) })
}

// settle runs queue under the consumer's mutex if the delivery is still held. hasContent is set for an ack
// with outputs or a result.
func (d *Delivery) settle(hasContent bool, queue func()) error {
	d.subscription.consumer.mu.Lock()
	defer d.subscription.consumer.mu.Unlock()
	switch d.state {
	case deliveryStale:
		return errStale
	case deliverySettled:
		if hasContent {
			return errSettled
		}
	case deliveryHeld:
		d.markSettled()
		queue()
	}
	return nil
}

// markSettled requires the consumer's mutex.
func (d *Delivery) markSettled() {
	d.state = deliverySettled
	d.subscription.remove(d)
}

func (d *Delivery) offsetRange() *weftv1.OffsetRange {
	return &weftv1.OffsetRange{
		Partition: d.position.partition,
		Epoch:     d.generation.epoch,
		Dispatch:  d.generation.dispatch,
		First:     d.position.offset,
		Last:      d.position.offset,
	}
}
