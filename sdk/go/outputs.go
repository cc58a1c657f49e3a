package weft

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

const (
	ackOutputsMax           = 1000
	ackOutputBytesMax       = 4 << 20
	outputFrameBytes        = 1 << 20
	outputFrameAcksMax      = 1000
	outputFrameOutputsMax   = 4096
	outputFramesInFlightMax = 4
)

// Output is an event that an ack publishes.
type Output struct {
	Topic string
	Event Event
	// Namespace defaults to that of the acked event.
	Namespace string
}

// AckAndPublish acks with at most 1,000 outputs and 4 MiB, which are published exactly once if this ack takes effect,
// and never otherwise. It does not block. If the cluster rejects the outputs, the event is nacked, and
// [Delivery.Confirm] returns the error.
func (d *Delivery) AckAndPublish(outputs ...Output) error {
	return d.AckWithResultAndPublish(nil, outputs...)
}

// AckWithResultAndPublish combines [Delivery.AckWithResult] and [Delivery.AckAndPublish]. If it fails with
// [ErrTooLarge], the delivery is not settled, and a [Handler] that returns the error nacks it.
func (d *Delivery) AckWithResultAndPublish(result []byte, outputs ...Output) error {
	switch {
	case len(outputs) == 0:
		return d.AckWithResult(result)
	case len(result) > resultBytesMax:
		return ackTooLarge(len(result), resultBytesMax, "bytes of result")
	case len(outputs) > ackOutputsMax:
		return ackTooLarge(len(outputs), ackOutputsMax, "outputs")
	case d.subscription == nil:
		return d.fake.record(Settlement{Acked: true, Result: bytes.Clone(result), Outputs: slices.Clone(outputs)})
	}

	message := &weftv1.AckPublish{Ranges: []*weftv1.OffsetRange{d.offsetRange()}, Result: bytes.Clone(result)}
	size := 0
	for _, output := range outputs {
		output.Event.Headers = d.subscription.consumer.client.withTrace(d.Context(), &output.Event)
		// Encoding rejects invalid text, which would otherwise break the stream, and decoding makes a private copy.
		encoded, err := proto.Marshal(&weftv1.Output{Topic: output.Topic, Namespace: output.Namespace, Event: output.Event.toProto()})
		copied := &weftv1.Output{}
		if err != nil || proto.Unmarshal(encoded, copied) != nil {
			return invalidArgument("the output for topic %q has text that is not valid UTF-8", output.Topic)
		}
		message.Outputs = append(message.Outputs, copied)
		size += len(encoded)
	}
	if size > ackOutputBytesMax {
		return ackTooLarge(size, ackOutputBytesMax, "bytes of outputs")
	}
	return d.settle(true, func() {
		d.ack = &ackBatch{done: make(chan struct{})}
		queue := &d.subscription.acks.outputs
		queue.queued = append(queue.queued, &outputAck{delivery: d, message: message, bytes: size + len(result)})
		notify(d.subscription.wake)
	})
}

func ackTooLarge(count, limit int, unit string) *Error {
	failure := newError(ErrTooLarge, RetryNever, "the ack has %d %s, but at most %d are allowed", count, unit, limit)
	failure.LimitMax = uint64(limit)
	return failure
}

type outputAck struct {
	delivery     *Delivery
	message      *weftv1.AckPublish
	bytes        int
	attempts     int
	mayBeApplied bool
}

func (a *outputAck) finish(failure *Error) {
	a.delivery.ack.failure = failure
	close(a.delivery.ack.done)
}

// outputAckQueue batches acks with outputs, and repeats them until they have a final result. They never become plain
// acks. It does no I/O.
type outputAckQueue struct {
	queued   []*outputAck
	inFlight map[uint64][]*outputAck
	retryAt  time.Time
	// onRejected receives each failed ack whose event is still in flight.
	onRejected func(*Delivery, *Error)
}

func (q *outputAckQueue) isEmpty() bool { return len(q.queued) == 0 && len(q.inFlight) == 0 }

// take returns the frames to send now, and when more are due, or zero.
func (q *outputAckQueue) take(now time.Time, lastRequestID *uint64) (frames []*weftv1.AckPublishFrame, wakeAt time.Time) {
	for len(q.queued) > 0 && len(q.inFlight) < outputFramesInFlightMax {
		if now.Before(q.retryAt) {
			return frames, q.retryAt
		}
		*lastRequestID++
		frame := &weftv1.AckPublishFrame{RequestId: *lastRequestID}
		q.inFlight[frame.RequestId] = q.takeBatch()
		for _, ack := range q.inFlight[frame.RequestId] {
			frame.Acks = append(frame.Acks, ack.message)
		}
		frames = append(frames, frame)
	}
	return frames, time.Time{}
}

func (q *outputAckQueue) takeBatch() []*outputAck {
	var count, size, outputs int
	events := map[position]bool{}
	for _, ack := range q.queued {
		// A refusal names only an event, so a late ack and that of the redelivery cannot share a frame.
		if events[ack.delivery.position] {
			break
		}
		events[ack.delivery.position] = true
		size += ack.bytes
		outputs += len(ack.message.Outputs)
		if count > 0 && (count == outputFrameAcksMax || size > outputFrameBytes || outputs > outputFrameOutputsMax) {
			break
		}
		count++
	}
	batch := slices.Clone(q.queued[:count])
	q.queued = slices.Delete(q.queued, 0, count)
	return batch
}

// handleAnswer reports false if the response belongs to another kind of frame.
func (q *outputAckQueue) handleAnswer(answer *weftv1.AckAnswer, now time.Time) bool {
	batch, found := q.inFlight[answer.RequestId]
	if !found {
		return false
	}
	delete(q.inFlight, answer.RequestId)
	var retries []*outputAck
	for _, ack := range batch {
		failure := refusalOf(ack.delivery, answer.Refused)
		if failure == nil {
			ack.finish(nil)
			continue
		}
		ack.attempts++
		ack.mayBeApplied = ack.mayBeApplied || failure.Retry == RetryIfIdempotent
		if failure.Retry == RetryNever || isNoLongerInFlight(failure) {
			q.reject(ack, failure)
		} else {
			retries = append(retries, ack)
			q.retryAt = now.Add(backoff(ack.attempts, failure))
		}
	}
	q.queued = slices.Insert(q.queued, 0, retries...)
	return true
}

// resendAll queues the unconfirmed acks for the next stream, in their original order.
func (q *outputAckQueue) resendAll() {
	var sent []*outputAck
	for _, requestID := range slices.Sorted(maps.Keys(q.inFlight)) {
		sent = append(sent, q.inFlight[requestID]...)
	}
	for _, ack := range sent {
		ack.mayBeApplied = true
	}
	q.queued = slices.Insert(q.queued, 0, sent...)
	clear(q.inFlight)
}

// fail ends all unconfirmed acks, and reports whether there were any.
func (q *outputAckQueue) fail(cause *Error) bool {
	q.resendAll()
	acks := q.queued
	q.queued = nil
	for _, ack := range acks {
		ack.finish(ack.outcomeOf(cause))
	}
	return len(acks) > 0
}

func (q *outputAckQueue) reject(ack *outputAck, failure *Error) {
	if !isNoLongerInFlight(failure) {
		q.onRejected(ack.delivery, failure)
	}
	ack.finish(ack.outcomeOf(failure))
}

func (a *outputAck) outcomeOf(failure *Error) *Error {
	if !a.mayBeApplied {
		return failure
	}
	return newError(ErrOutcomeUnknown, RetryIfIdempotent, "an earlier attempt of the ack may have taken effect: %s", failure.Message)
}

func isNoLongerInFlight(failure *Error) bool {
	return failure.Code == ErrStaleEpoch || failure.Code == ErrFailedPrecondition
}

// nackRejected requires the consumer's mutex.
func (s *subscription) nackRejected(delivery *Delivery, failure *Error) {
	// The logger is application code, which must not run under the mutex.
	go s.consumer.client.config.logger.Warn("weft: outputs were rejected", append(delivery.logAttributes(), "error", failure)...)
	s.queueNack(&weftv1.NackFrame{Ranges: []*weftv1.OffsetRange{delivery.offsetRange()}, Reason: "outputs were rejected: " + failure.Message})
}
