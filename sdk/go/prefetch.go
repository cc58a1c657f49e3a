package weft

import (
	"slices"
	"time"
)

const (
	// prefetchHorizon is the work that a consumer fetches ahead of its handlers.
	prefetchHorizon = 100 * time.Millisecond
	// topicTurn is how long an idle handler is reserved for the preferred topics.
	topicTurn = 100 * time.Millisecond
	// waitMax is how long a delivery waits for the application before it is released to the group.
	waitMax = time.Second
)

// prefetch decides how many deliveries a consumer requests beyond those that the application has. The number grows
// while the application can work them off within prefetchHorizon, and halves otherwise.
type prefetch struct {
	limit     int
	ahead     int
	meanNanos float64
	// priorities lists all topics, if the consumer prefers some.
	priorities []string
	// Only the preferred topics are asked, or else the fastest one would get every idle handler. They are those of high
	// priority, or without priorities, those whose deliveries were released.
	preferred  map[string]bool
	turnEndsAt time.Time
}

// arrived stops asking for the topics after this one, if there are priorities.
func (p *prefetch) arrived(topic string) {
	if p.priorities == nil || !p.isAsked(topic) {
		return
	}
	clear(p.preferred)
	for _, earlier := range p.priorities[:slices.Index(p.priorities, topic)+1] {
		p.preferred[earlier] = true
	}
}

func (p *prefetch) started(topic string) {
	if p.priorities == nil {
		delete(p.preferred, topic)
	}
}

func (p *prefetch) isAsked(topic string) bool { return len(p.preferred) == 0 || p.preferred[topic] }

// finished records that one of several handlers took elapsed for count deliveries.
func (p *prefetch) finished(count int, elapsed time.Duration, handlers int) {
	// A mean over the prefetched deliveries keeps a short stall of the process from shrinking a large window.
	p.meanNanos += (float64(elapsed) - p.meanNanos) * (float64(count) / float64(p.ahead+count))
	if float64(p.ahead+count)*p.meanNanos > float64(prefetchHorizon)*float64(handlers*count) {
		p.ahead /= 2
	} else if p.ahead < p.limit {
		p.ahead += count
	}
}

// overdue records that deliveries were released because they waited too long.
func (p *prefetch) overdue(topic string, free int) {
	if p.priorities == nil {
		p.preferred[topic] = true
	}
	if free == 0 && p.isAsked(topic) {
		p.ahead = 0
	}
}

// spare returns how many unstarted deliveries of a topic to request, if the application can start free now.
func (p *prefetch) spare(topic string, free int, now time.Time) int {
	switch {
	case free == 0 || len(p.preferred) == 0:
		p.turnEndsAt = time.Time{}
	case p.turnEndsAt.IsZero():
		p.turnEndsAt = now.Add(topicTurn)
	case !now.Before(p.turnEndsAt):
		p.turnEndsAt = time.Time{}
		clear(p.preferred)
	}
	if !p.isAsked(topic) {
		return 0
	}
	return free + p.ahead
}

// The remaining methods require the consumer's mutex.

// applyPriorities orders the waiting deliveries after some of a topic have arrived.
func (c *Consumer) applyPriorities(topic string) {
	topics := c.prefetch.priorities
	if topics == nil {
		return
	}
	c.prefetch.arrived(topic)
	slices.SortStableFunc(c.waiting, func(a, b *Delivery) int {
		return slices.Index(topics, a.subscription.topic) - slices.Index(topics, b.subscription.topic)
	})
	c.demandChanged()
}

// idleSlots returns how many deliveries the idle handlers can take.
func (c *Consumer) idleSlots() int { return max(c.config.concurrency-c.calls, 0) * c.batchSize }

// free returns how many deliveries the application can start now.
func (c *Consumer) free() int {
	if c.batchSize > 0 {
		return c.idleSlots()
	}
	if c.isStarved || c.askers > 0 || !slices.ContainsFunc(c.subscriptions, func(s *subscription) bool { return s.taken > 0 }) {
		return max(c.askers, 1)
	}
	return 0
}

// demandChanged wakes the subscriptions whose window may have to change.
func (c *Consumer) demandChanged() {
	isSaturated := c.prefetch.ahead >= c.prefetch.limit && len(c.prefetch.preferred) == 0
	for _, s := range c.subscriptions {
		if !isSaturated || s.window != c.prefetch.limit {
			notify(s.wake)
		}
	}
}

// isHalted reports whether the subscription wants no further deliveries.
func (s *subscription) isHalted() bool {
	return s.isGroupPaused || s.leaving || s.consumer.paused || s.consumer.stopReason != nil
}

func (s *subscription) wantedWindow(now time.Time) int {
	c := s.consumer
	spare := c.prefetch.spare(s.topic, c.free(), now)
	if s.isHalted() {
		return 0
	}
	// Each stale delivery in a handler can block a redelivery, which must not take an idle handler's slot.
	for _, stale := range c.cancelled {
		spare += len(stale)
	}
	return min(c.prefetch.limit, s.taken+spare)
}

// releaseWaiting releases the deliveries that are unwanted or overdue, and returns when the next one is, or zero.
func (s *subscription) releaseWaiting(now time.Time) (releaseAt time.Time) {
	c := s.consumer
	if s.isHalted() {
		s.release(isUnstarted)
		return time.Time{}
	}

	// Idle handlers are about to take the first deliveries, or are collecting them for their batches.
	reserved := c.idleSlots()
	var overdue map[*Delivery]bool
	for _, delivery := range c.waiting {
		if reserved > 0 && c.mayStart(delivery) {
			reserved--
			continue
		}
		if delivery.subscription != s {
			continue
		}
		if due := delivery.receivedAt.Add(waitMax); now.Before(due) {
			releaseAt = due
			break
		}
		if overdue == nil {
			overdue = map[*Delivery]bool{}
		}
		overdue[delivery] = true
	}
	if overdue != nil {
		s.release(func(d *Delivery) bool { return overdue[d] })
		c.prefetch.overdue(s.topic, c.free())
		c.demandChanged()
	}
	return releaseAt
}

func isUnstarted(d *Delivery) bool { return d.takenAt.IsZero() }
