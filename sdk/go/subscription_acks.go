package weft

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"weft.local/weft/weftv1"
)

const (
	ackRangesMax = 4096
	// Acks are gathered for up to ackLinger, or until there are ackGatherTarget.
	ackLinger       = time.Millisecond
	ackGatherTarget = 128
	// ackFramesInFlightMax bounds the unconfirmed frames on a stream. The node delivers no more than the prefetch
	// window while the others wait, which bounds those too.
	ackFramesInFlightMax = 1024
	// ackAttemptsMax bounds the retries of a frame that the node rejects with a transient error.
	ackAttemptsMax = 10
)

// ackBatch is the content of one ack frame.
type ackBatch struct {
	// deliveries are converted to ranges when the frame is first sent.
	deliveries []*Delivery
	ranges     []*weftv1.OffsetRange
	result     []byte
	failures   int
	retryAt    time.Time
	// refused and failure are set before done is closed.
	done    chan struct{}
	refused []*weftv1.AckRefusal
	failure *Error
}

func (b *ackBatch) errorFor(delivery *Delivery) error {
	if b.failure != nil {
		return b.failure
	}
	if failure := refusalOf(delivery, b.refused); failure != nil {
		return failure
	}
	return nil
}

func refusalOf(delivery *Delivery, refused []*weftv1.AckRefusal) *Error {
	at := delivery.position
	epoch := delivery.generation.epoch
	for _, refusal := range refused {
		r := refusal.Range
		if r == nil || r.Partition == at.partition && r.Epoch == epoch && r.First <= at.offset && at.offset <= r.Last {
			return errorFromProto(refusal.Error)
		}
	}
	return nil
}

// ackQueue tracks acks until the cluster confirms them. It does no I/O.
type ackQueue struct {
	gathering     *ackBatch
	gatheredAt    time.Time
	unsent        []*ackBatch
	inFlight      map[uint64]*ackBatch
	lastRequestID uint64
	outputs       outputAckQueue
}

func (q *ackQueue) isEmpty() bool {
	return q.gathering == nil && len(q.unsent) == 0 && len(q.inFlight) == 0 && q.outputs.isEmpty()
}

// add queues an ack, and returns the number of acks in its frame. A result applies to a whole frame, so it goes alone.
func (q *ackQueue) add(delivery *Delivery, result []byte) int {
	if len(result) > 0 {
		delivery.ack = &ackBatch{deliveries: []*Delivery{delivery}, result: bytes.Clone(result), done: make(chan struct{})}
		q.unsent = append(q.unsent, delivery.ack)
		return 1
	}
	if q.gathering == nil {
		q.gathering = &ackBatch{done: make(chan struct{})}
	}
	delivery.ack = q.gathering
	delivery.ack.deliveries = append(delivery.ack.deliveries, delivery)
	if len(delivery.ack.deliveries) == ackRangesMax {
		q.stopGathering()
	}
	return len(delivery.ack.deliveries)
}

func (q *ackQueue) stopGathering() {
	q.unsent = append(q.unsent, q.gathering)
	q.gathering = nil
	q.gatheredAt = time.Time{}
}

// take returns the frames to send now, and when more are due, or zero.
func (q *ackQueue) take(now time.Time, linger bool) (frames []*weftv1.AckFrame, wakeAt time.Time) {
	if q.gathering != nil {
		q.gatheredAt = earliest(q.gatheredAt, now)
		if due := q.gatheredAt.Add(ackLinger); linger && now.Before(due) && len(q.gathering.deliveries) < ackGatherTarget {
			wakeAt = due
		} else {
			q.stopGathering()
		}
	}
	if q.inFlight == nil {
		q.inFlight = map[uint64]*ackBatch{}
	}

	q.unsent = slices.DeleteFunc(q.unsent, func(batch *ackBatch) bool {
		if len(q.inFlight) >= ackFramesInFlightMax {
			return false
		}
		if now.Before(batch.retryAt) {
			wakeAt = earliest(wakeAt, batch.retryAt)
			return false
		}
		if batch.ranges == nil {
			batch.ranges = toRanges(batch.deliveries)
			batch.deliveries = nil
		}
		q.lastRequestID++
		q.inFlight[q.lastRequestID] = batch
		frames = append(frames, &weftv1.AckFrame{RequestId: q.lastRequestID, Ranges: batch.ranges, Result: batch.result})
		return true
	})
	return frames, wakeAt
}

func (q *ackQueue) handleAnswer(answer *weftv1.AckAnswer, now time.Time) {
	batch := q.inFlight[answer.RequestId]
	if batch == nil {
		return
	}
	delete(q.inFlight, answer.RequestId)
	for _, refusal := range answer.Refused {
		if failure := errorFromProto(refusal.Error); failure.Retry != RetryNever && batch.failures < ackAttemptsMax {
			batch.failures++
			batch.retryAt = now.Add(backoff(batch.failures, failure))
			q.unsent = append(q.unsent, batch)
			return
		}
	}
	batch.refused = answer.Refused
	close(batch.done)
}

// resendAll queues the unconfirmed frames for the next stream.
func (q *ackQueue) resendAll() {
	q.outputs.resendAll()
	for _, batch := range q.inFlight {
		q.unsent = append(q.unsent, batch)
	}
	clear(q.inFlight)
}

// unsentRanges returns the events of all unconfirmed acks, after resendAll.
func (q *ackQueue) unsentRanges() (ranges []*weftv1.OffsetRange) {
	for _, ack := range q.outputs.queued {
		ranges = append(ranges, ack.message.Ranges...)
	}
	for _, batch := range q.unsent {
		ranges = append(append(ranges, batch.ranges...), toRanges(batch.deliveries)...)
	}
	if q.gathering != nil {
		ranges = append(ranges, toRanges(q.gathering.deliveries)...)
	}
	return ranges
}

// fail ends all unconfirmed acks, and reports whether there were any.
func (q *ackQueue) fail(cause *Error) bool {
	q.resendAll()
	if q.gathering != nil {
		q.stopGathering()
	}
	batches := q.unsent
	q.unsent = nil
	for _, batch := range batches {
		batch.failure = cause
		close(batch.done)
	}
	return q.outputs.fail(cause) || len(batches) > 0
}

// toRanges sorts deliveries and merges neighbours of the same generation.
func toRanges(deliveries []*Delivery) []*weftv1.OffsetRange {
	slices.SortFunc(deliveries, func(a, b *Delivery) int {
		if a.position.partition != b.position.partition {
			return cmp.Compare(a.position.partition, b.position.partition)
		}
		return cmp.Compare(a.position.offset, b.position.offset)
	})
	var ranges []*weftv1.OffsetRange
	for index, delivery := range deliveries {
		if index > 0 {
			previous := deliveries[index-1]
			successor := position{previous.position.partition, previous.position.offset + 1}
			if delivery.position == successor && delivery.generation == previous.generation {
				ranges[len(ranges)-1].Last++
				continue
			}
		}
		ranges = append(ranges, delivery.offsetRange())
	}
	return ranges
}
