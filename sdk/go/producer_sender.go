package weft

import (
	"context"
	"sync"
)

// eventSender publishes the events of one or more producers on one stream. Its goroutine runs only while there are
// events or an open stream.
type eventSender struct {
	client  *Client
	topic   string
	config  producerConfig
	metrics *topicMetrics
	// namedBuffer is the buffer of the only producer, if that has a name.
	namedBuffer *eventBuffer
	// producers counts the open producers. It is guarded by client.mu.
	producers int
	// ctx ends when the last producer has closed.
	ctx       context.Context
	cancel    context.CancelFunc
	goroutine sync.WaitGroup
	// arrived wakes the goroutine.
	arrived chan struct{}
	// session belongs to the goroutine. It is nil until the first publish, and after a failure.
	session *producerSession

	mu      sync.Mutex
	intake  []*queuedEvent
	running bool
	// withdrawals are the buffers whose events must fail. interrupt makes the goroutine look at them.
	withdrawals []*eventBuffer
	interrupt   context.CancelFunc
}

// joinSender returns the sender of the client's producers with this topic and configuration. It requires c.mu.
func (c *Client) joinSender(topic string, config producerConfig) *eventSender {
	key := sharedProducerKey{topic, config}
	sender := c.senders[key]
	if sender == nil {
		sender = &eventSender{client: c, topic: topic, config: config, metrics: c.metrics.forTopic(topic, "")}
		sender.ctx, sender.cancel = context.WithCancel(c.ctx)
		sender.arrived = make(chan struct{}, 1)
		sender.interrupt = func() {}
		// With AckHandled, events that wait for a slow consumer would fill the send window of all producers.
		if config.name == "" && config.ack != AckHandled {
			c.senders[key] = sender
		}
	}
	sender.producers++
	return sender
}

// leave fails the remaining events of a closed producer. The last producer also closes the stream.
func (s *eventSender) leave(buffer *eventBuffer, isFlushed bool) {
	s.client.mu.Lock()
	s.producers--
	isLast := s.producers == 0
	if isLast {
		delete(s.client.senders, sharedProducerKey{s.topic, s.config})
	}
	s.client.mu.Unlock()

	if isLast {
		s.cancel()
		s.goroutine.Wait()
	} else if !isFlushed {
		s.mu.Lock()
		s.withdrawals = append(s.withdrawals, buffer)
		s.interrupt()
		s.mu.Unlock()
		// This cannot fail, because its context never ends.
		_ = buffer.flush(context.Background())
	}
}

func (s *eventSender) enqueue(event *queuedEvent) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.intake = append(s.intake, event)
	if !s.running {
		s.running = true
		s.goroutine.Go(s.run)
	}
	if len(s.intake) == 1 {
		notify(s.arrived)
	}
}

// take returns the events that have arrived since the last call.
func (s *eventSender) take() []*queuedEvent {
	s.mu.Lock()
	defer s.mu.Unlock()
	events := s.intake
	s.intake = nil
	return events
}

// nextAttempt fails withdrawn events, and returns the context of the next stream. It returns nil if no event is left.
// The goroutine must then exit, and the next event starts another.
func (s *eventSender) nextAttempt() context.Context {
	ctx, cancel := context.WithCancel(s.ctx)
	var unassigned []*queuedEvent
	s.mu.Lock()
	s.interrupt()
	s.interrupt = cancel
	withdrawals := s.withdrawals
	s.withdrawals = nil
	for _, buffer := range withdrawals {
		unassigned = append(unassigned, extractEvents(&s.intake, buffer)...)
	}
	s.mu.Unlock()

	for _, buffer := range withdrawals {
		if s.session != nil {
			s.session.withdraw(buffer, closedError("producer"))
		}
	}
	failEvents(unassigned, closedError("producer"))

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running = len(s.intake) > 0 || !s.stallDeadline().IsZero(); !s.running {
		return nil
	}
	return ctx
}
