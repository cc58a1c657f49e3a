package weft

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"weft.local/weft/weftv1"
)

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
	// opened is closed when the first stream has opened. wake wakes the goroutine that writes to the stream.
	opened chan struct{}
	wake   chan struct{}

	// held has the deliveries that are waiting or being processed.
	held        map[position]*Delivery
	generations map[uint32]generation
	ackDeadline time.Duration
	extendAt    time.Time
	acks        ackQueue
	nacks       []*weftv1.NackFrame
	leaving     bool
	// interrupt cancels the attempt to open a stream, if one is in progress.
	interrupt func()
	// lostAcks is set if the subscription ended with unconfirmed acks.
	lostAcks bool
}

func newSubscription(consumer *Consumer, topic string) *subscription {
	return &subscription{
		consumer:    consumer,
		topic:       topic,
		opened:      make(chan struct{}),
		wake:        make(chan struct{}, 1),
		held:        map[position]*Delivery{},
		generations: map[uint32]generation{},
	}
}

// accept queues new deliveries, and makes those stale that they supersede.
func (s *subscription) accept(deliveries []*Delivery) {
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
	notify(s.consumer.available)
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

func (s *subscription) markStale(delivery *Delivery) {
	delivery.state = deliveryStale
	delete(s.held, delivery.position)
	if delivery.cancel != nil {
		delivery.cancel(errStale)
	}
	if delivery.inHandler && delivery.key != "" {
		s.consumer.staleKeys[topicKey{s, delivery.key}]++
	}
}

func (s *subscription) dropStaleWaiting() {
	s.consumer.waiting = slices.DeleteFunc(s.consumer.waiting, func(d *Delivery) bool { return d.state == deliveryStale })
}

func (s *subscription) streamLost() {
	s.invalidate(func(*Delivery) bool { return true })
	clear(s.generations)
	s.nacks = nil
	s.acks.resendAll()
}

// setAckDeadline extends at once, because a shorter deadline may already apply to the deliveries held.
func (s *subscription) setAckDeadline(millis uint32) {
	s.ackDeadline = time.Duration(max(millis, 10)) * time.Millisecond
	s.extendAt = time.Time{}
	notify(s.wake)
}

func (s *subscription) queueAck(delivery *Delivery, result []byte) {
	gathered := s.acks.add(delivery, result)
	if gathered == 1 || gathered == ackGatherTarget || len(s.held) == 0 {
		notify(s.wake)
	}
}

func (s *subscription) queueNack(frame *weftv1.NackFrame) {
	s.nacks = append(s.nacks, frame)
	notify(s.wake)
}

// leave makes the stream send its last frames and close.
func (s *subscription) leave() {
	s.leaving = true
	s.invalidate(func(d *Delivery) bool { return d.cancel != nil })
	if s.interrupt != nil && s.acks.isEmpty() {
		s.interrupt()
	}
	notify(s.wake)
}

// nextFrames returns the frames to send now, and when more may be due. last is set with the final frames of a leave.
func (s *subscription) nextFrames(now time.Time) (frames []*weftv1.SubscribeRequest, wakeAt time.Time, last bool) {
	// An ack can unblock the next event of its key, so acks are gathered only while more are about to follow.
	acks, wakeAt := s.acks.take(now, len(s.held) > 0 && !s.leaving)
	for _, ack := range acks {
		frames = append(frames, &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_Ack{Ack: ack}})
	}

	last = s.leaving && s.acks.isEmpty()
	if last {
		for ranges := range slices.Chunk(toRanges(slices.Collect(maps.Values(s.held))), ackRangesMax) {
			s.nacks = append(s.nacks, &weftv1.NackFrame{Ranges: ranges, Release: true})
		}
		s.invalidate(func(*Delivery) bool { return true })
	}
	for _, nack := range s.nacks {
		frames = append(frames, &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_Nack{Nack: nack}})
	}
	s.nacks = nil

	if !now.Before(s.extendAt) {
		s.extendAt = now.Add(min(s.ackDeadline/3, max(s.consumer.config.extensionMax/4, time.Millisecond)))
		s.invalidate(func(d *Delivery) bool { return now.Sub(d.receivedAt) >= s.consumer.config.extensionMax })
		for ranges := range slices.Chunk(toRanges(slices.Collect(maps.Values(s.held))), ackRangesMax) {
			extend := &weftv1.SubscribeRequest_Extend{Extend: &weftv1.ExtendFrame{Ranges: ranges}}
			frames = append(frames, &weftv1.SubscribeRequest{Frame: extend})
		}
	}
	return frames, earliest(wakeAt, s.extendAt), last
}
