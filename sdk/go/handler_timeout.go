package weft

import (
	"fmt"
	"runtime"
	"strings"
	"time"
)

const (
	// extraHungMax is how many more handlers than the concurrency may hang, before the consumer fails.
	extraHungMax = 16
	// stacksBytesMax limits the dump of all goroutines, in which a handler's stack is searched.
	stacksBytesMax = 8 << 20
	hungReason     = "an earlier attempt is still running"
)

// worker is a goroutine that runs one handler after another.
type worker struct {
	loop handlerLoop
	// stackHeader begins the goroutine's part of a stack dump, such as "goroutine 12 [".
	stackHeader string
	// isHung is set, under the consumer's mutex, when another worker takes this one's place.
	isHung bool
}

func currentWorker(loop handlerLoop) *worker {
	stack := make([]byte, 64)
	header, _, _ := strings.Cut(string(stack[:runtime.Stack(stack, false)]), "[")
	return &worker{loop: loop, stackHeader: header + "["}
}

// isHung requires the consumer's mutex.
func (d *Delivery) isHung() bool { return d.worker != nil && d.worker.isHung }

// enforceTimeout runs until the consumer has closed.
func (c *Consumer) enforceTimeout() {
	interval := min(max(c.config.handlerTimeout/10, 10*time.Millisecond), time.Second)
	for sleep(c.ctx, interval) {
		c.replaceHung(time.Now())
		c.failHungRedeliveries(time.Now())
		c.timeOut(time.Now())
	}
}

// timeOut nacks the deliveries that the application has held for too long, and makes them stale.
func (c *Consumer) timeOut(now time.Time) {
	reason := fmt.Sprintf("the handler timed out after %v", c.config.handlerTimeout)
	isOverdue := func(d *Delivery) bool { return !isUnstarted(d) && now.Sub(d.takenAt) >= c.config.handlerTimeout }
	overdue := map[*worker]*Delivery{}
	c.mu.Lock()
	for _, s := range c.subscriptions {
		for _, delivery := range s.held {
			if isOverdue(delivery) {
				overdue[delivery.worker] = delivery
			}
		}
	}
	c.mu.Unlock()
	if len(overdue) == 0 {
		return
	}

	// The stacks are taken first, because the cancellation changes them.
	c.logStacks("weft: "+reason, overdue)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.subscriptions {
		s.giveBack(isOverdue, false, reason)
		notify(s.wake)
	}
}

// replaceHung starts a worker for each one whose handler has outlasted both its cancellation and the timeout.
func (c *Consumer) replaceHung(now time.Time) {
	hung := map[*worker]*Delivery{}
	c.mu.Lock()
	for _, deliveries := range c.cancelled {
		for _, delivery := range deliveries {
			if w := delivery.worker; w != nil && !w.isHung && now.Sub(delivery.takenAt)-cancelledHandlerGrace >= c.config.handlerTimeout {
				hung[w] = delivery
				w.isHung = true
				c.hungCalls++
				c.endCall()
			}
		}
	}
	count := c.hungCalls
	c.mu.Unlock()
	if len(hung) == 0 {
		return
	}

	c.logStacks("weft: a handler has not returned, so another takes its place", hung)
	if count > c.config.concurrency+extraHungMax {
		c.stop(newError(ErrDeadline, RetryNever, "%d handlers have not returned after their timeout; restart the process", count))
	}
	for w := range hung {
		go c.work(w.loop)
	}
}

// failHungRedeliveries nacks one redelivery per timeout for each event of a hung handler.
func (c *Consumer) failHungRedeliveries(now time.Time) {
	var failed []*Delivery
	c.mu.Lock()
	for _, deliveries := range c.cancelled {
		for _, stale := range deliveries {
			s := stale.subscription
			redelivery := s.held[stale.position]
			if redelivery == nil || !isUnstarted(redelivery) || !stale.isHung() || now.Sub(stale.failedAt) < c.config.handlerTimeout {
				continue
			}
			stale.failedAt = now
			s.giveBack(func(d *Delivery) bool { return d == redelivery }, false, hungReason)
			notify(s.wake)
			failed = append(failed, redelivery)
		}
	}
	c.mu.Unlock()

	for _, delivery := range failed {
		c.client.config.logger.Warn("weft: nacking an event, because "+hungReason, delivery.logAttributes()...)
	}
}

// logStacks logs a warning for each worker. The deliveries of a loop have none.
func (c *Consumer) logStacks(message string, deliveries map[*worker]*Delivery) {
	buffer := make([]byte, stacksBytesMax)
	stacks := string(buffer[:runtime.Stack(buffer, true)])
	for w, delivery := range deliveries {
		attributes := delivery.logAttributes()
		for stack := range strings.SplitSeq(stacks, "\n\n") {
			if w != nil && strings.HasPrefix(stack, w.stackHeader) {
				attributes = append(attributes, "stack", stack)
			}
		}
		c.client.config.logger.Warn(message, attributes...)
	}
}
