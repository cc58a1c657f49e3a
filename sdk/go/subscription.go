package weft

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"weft.local/weft/weftv1"
)

const closedReason = "the consumer closed before the delivery was settled"

type position struct {
	partition uint32
	offset    uint64
}

// generation identifies one run of deliveries in a partition. A newer one makes earlier deliveries stale.
type generation struct {
	epoch    uint64
	dispatch uint32
}

func (g generation) compare(other generation) int {
	return cmp.Or(cmp.Compare(g.epoch, other.epoch), cmp.Compare(g.dispatch, other.dispatch))
}

// subscription is the state of a consumer on one topic. The methods in this file do no I/O and require the consumer's
// mutex.
type subscription struct {
	consumer *Consumer
	topic    string
	metrics  *topicMetrics
	// opened is closed when the first stream has opened. wake wakes the goroutine that writes to the stream.
	opened chan struct{}
	wake   chan struct{}

	// held has the deliveries that are waiting or being processed.
	held map[position]*Delivery
	// taken counts those that the application has.
	taken       int
	generations map[uint32]generation
	ackDeadline time.Duration
	extendAt    time.Time
	acks        ackQueue
	nacks       []*weftv1.NackFrame
	leaving     bool
	// maxDeliveries is the delivery limit of the group, or 0.
	maxDeliveries uint32
	keepsResults  bool
	isGroupPaused bool
	// window is the size of the node's window.
	window int
	// consumerID and streamsStarted identify a stream in its claims.
	consumerID     uint64
	streamsStarted uint32
	streamsOpened  int
	abandonTimer   *time.Timer
	// isHalfClosed is set from the last frames of a stream until it has ended.
	isHalfClosed bool
	// interrupt cancels the attempt to open a stream, if one is in progress.
	interrupt func()
	// lostAcks is set if the subscription ended with unconfirmed acks.
	lostAcks bool
}

func newSubscription(consumer *Consumer, topic string) *subscription {
	s := &subscription{
		consumer:    consumer,
		topic:       topic,
		consumerID:  rand.Uint64() | 1,
		metrics:     consumer.client.metrics.forTopic(topic, consumer.group),
		opened:      make(chan struct{}),
		wake:        make(chan struct{}, 1),
		held:        map[position]*Delivery{},
		generations: map[uint32]generation{},
	}
	s.acks.outputs = outputAckQueue{inFlight: map[uint64][]*outputAck{}, onRejected: s.nackRejected}
	return s
}

// accept queues new deliveries, and makes those stale that they supersede.
func (s *subscription) accept(deliveries []*Delivery) {
	if s.isHalfClosed {
		// They cannot be settled any more, and the node gives them to other consumers.
		return
	}
	superseded := false
	for _, delivery := range deliveries {
		if !s.advance(delivery.position.partition, delivery.generation) {
			continue
		}
		if previous := s.held[delivery.position]; previous != nil {
			if previous.attempt > delivery.attempt {
				continue
			}
			s.markStale(previous)
			superseded = true
		}
		s.held[delivery.position] = delivery
		s.consumer.waiting = append(s.consumer.waiting, delivery)
	}
	if superseded {
		s.dropStaleWaiting()
	}
	s.consumer.applyPriorities(s.topic)
	if s.isGroupPaused {
		s.release(isUnstarted)
	}
	notify(s.consumer.available)
	notify(s.wake)
}

// advance records a partition's generation, and reports false if a newer one is known.
func (s *subscription) advance(partition uint32, next generation) bool {
	order := next.compare(s.generations[partition])
	if order > 0 {
		s.generations[partition] = next
		s.invalidate(func(d *Delivery) bool { return d.position.partition == partition })
	}
	return order >= 0
}

// invalidate makes the matching deliveries stale.
func (s *subscription) invalidate(matches func(*Delivery) bool) {
	before := len(s.held)
	for _, delivery := range s.held {
		if matches(delivery) {
			s.markStale(delivery)
		}
	}
	if len(s.held) < before {
		s.dropStaleWaiting()
	}
}

// cancelJob makes the delivery of a cancelled job stale. Its ack only frees its place in the window.
func (s *subscription) cancelJob(at position) {
	if delivery := s.held[at]; delivery != nil {
		s.markStale(delivery)
		s.dropStaleWaiting()
		s.queueAck(delivery, nil)
	}
}

// remove forgets a delivery that is settled or stale.
func (s *subscription) remove(delivery *Delivery) {
	delete(s.held, delivery.position)
	if delivery.batch != nil {
		delivery.batch.held--
	}
	if !delivery.takenAt.IsZero() {
		if s.taken--; s.isSuspended() {
			notify(s.wake)
		}
		s.consumer.demandChanged()
	}
}

// isSuspended reports whether a pause has reached the point at which the subscription needs no stream.
func (s *subscription) isSuspended() bool { return s.consumer.paused && s.taken == 0 }

func (s *subscription) markStale(delivery *Delivery) {
	delivery.state = deliveryStale
	s.remove(delivery)
	if delivery.cancel != nil {
		delivery.cancel(errStale)
	}
	if delivery.batch != nil && delivery.batch.held == 0 {
		delivery.batch.cancel(errStale)
	}
	if delivery.inHandler {
		delivery.failedAt = time.Now()
		key := delivery.orderingKey()
		s.consumer.cancelled[key] = append(s.consumer.cancelled[key], delivery)
	}
}

func (s *subscription) dropStaleWaiting() {
	s.consumer.waiting = slices.DeleteFunc(s.consumer.waiting, func(d *Delivery) bool { return d.state == deliveryStale })
}

// setAckDeadline extends at once, because a shorter deadline may already apply to the deliveries held.
func (s *subscription) setAckDeadline(millis uint32) {
	s.ackDeadline = time.Duration(max(millis, 10)) * time.Millisecond
	s.extendAt = time.Time{}
	notify(s.wake)
}

func (s *subscription) queueAck(delivery *Delivery, result []byte) {
	gathered := s.acks.add(delivery, result)
	if gathered == 1 || gathered == ackGatherTarget || len(s.held) == s.taken {
		notify(s.wake)
	}
}

func (s *subscription) queueNack(frame *weftv1.NackFrame) {
	s.nacks = append(s.nacks, frame)
	notify(s.wake)
}

// release returns the matching deliveries to the group, which counts no failure for them.
func (s *subscription) release(matches func(*Delivery) bool) {
	s.giveBack(matches, true, "")
}

func (s *subscription) giveBack(matches func(*Delivery) bool, release bool, reason string) {
	deliveries := slices.DeleteFunc(slices.Collect(maps.Values(s.held)), func(d *Delivery) bool { return !matches(d) })
	for ranges := range slices.Chunk(toRanges(deliveries), ackRangesMax) {
		s.nacks = append(s.nacks, &weftv1.NackFrame{Ranges: ranges, Release: release, Reason: reason})
	}
	s.invalidate(matches)
}

// leave nacks the started deliveries, and makes the stream send its last frames and close.
func (s *subscription) leave() {
	s.leaving = true
	s.giveBack(func(d *Delivery) bool { return !isUnstarted(d) }, false, closedReason)
	if s.interrupt != nil && s.acks.isEmpty() {
		s.interrupt()
	}
	notify(s.wake)
}

// nextFrames returns the frames to send now, and when more may be due. last is set with the final frames before a
// close or a pause.
func (s *subscription) nextFrames(now time.Time) (frames []*weftv1.SubscribeRequest, wakeAt time.Time, last bool) {
	releaseAt := s.releaseWaiting(now)
	// This frame comes first, because the acks would otherwise free slots of the old window.
	if window := s.wantedWindow(now); window != s.window {
		s.window = window
		frames = append(frames, &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_Window{Window: uint32(window)}})
	}

	isEnding := s.leaving || s.isSuspended()
	// An ack frees a slot and can unblock the next event of its key, so acks are gathered only while deliveries wait.
	acks, wakeAt := s.acks.take(now, len(s.held) > s.taken && !isEnding)
	for _, ack := range acks {
		frames = append(frames, &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_Ack{Ack: ack}})
	}
	publishing, retryAt := s.acks.outputs.take(now, &s.acks.lastRequestID)
	for _, frame := range publishing {
		frames = append(frames, &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_AckPublish{AckPublish: frame}})
	}
	wakeAt = earliest(earliest(wakeAt, retryAt), earliest(releaseAt, s.consumer.prefetch.turnEndsAt))

	if last = isEnding && s.acks.isEmpty(); last {
		s.isHalfClosed = true
		s.release(func(*Delivery) bool { return true })
	}
	frames = append(frames, s.takeNacks()...)

	if !now.Before(s.extendAt) {
		s.extendAt = now.Add(s.ackDeadline / 3)
		for ranges := range slices.Chunk(toRanges(slices.Collect(maps.Values(s.held))), ackRangesMax) {
			extend := &weftv1.SubscribeRequest_Extend{Extend: &weftv1.ExtendFrame{Ranges: ranges}}
			frames = append(frames, &weftv1.SubscribeRequest{Frame: extend})
		}
	}
	return frames, earliest(wakeAt, s.extendAt), last
}
