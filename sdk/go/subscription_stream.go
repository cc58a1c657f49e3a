package weft

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

const rememberedWarningsMax = 1000

type subscribeStream = nodeStream[weftv1.SubscribeResponse]

func (c *Client) subscribe(ctx context.Context, open *weftv1.SubscribeOpen) (*subscribeStream, *Error) {
	open.HeartbeatMs = streamHeartbeatMs
	open.IgnoresRedirect = c.config.ignoresRedirects
	request := &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_Open{Open: open}}
	stream, failure := openStream[weftv1.SubscribeResponse](ctx, c, c.config.requestTimeout, weftv1.Events_Subscribe_FullMethodName, request, CompressionNone)
	if failure == nil {
		c.logWarnings(stream.first.GetOpened().GetWarnings())
	}
	return stream, failure
}

// logWarnings logs a node's warnings about a subscription. Each reconnection repeats them, so each is logged once.
func (c *Client) logWarnings(warnings []string) {
	for _, warning := range warnings {
		c.mu.Lock()
		isNew := !c.warnings[warning]
		if c.warnings == nil || len(c.warnings) == rememberedWarningsMax {
			c.warnings = map[string]bool{}
		}
		c.warnings[warning] = true
		c.mu.Unlock()
		if isNew {
			c.config.logger.Warn("weft: " + warning)
		}
	}
}

// run keeps a stream open until the consumer has left, a final error occurs or ctx ends.
func (s *subscription) run(ctx context.Context) {
	consumer := s.consumer
	reason := closedError("consumer")
	defer func() {
		consumer.stop(reason)
		consumer.mu.Lock()
		defer consumer.mu.Unlock()
		s.stopAbandonTimer()
		s.abandon()
		s.lostAcks = s.acks.fail(reason)
	}()

	var topicID uint32
	for failures := 1; s.awaitResume(ctx); failures++ {
		attempt, cancel := context.WithCancel(ctx)
		if !s.beginAttempt(cancel) {
			cancel()
			return
		}
		stream, failure := s.open(attempt, topicID)
		if failure == nil {
			if topicID == 0 {
				close(s.opened)
			}
			topicID = max(stream.first.GetOpened().GetTopic().GetId(), 1)
			openedAt := time.Now()
			var wasHalfClosed bool
			wasHalfClosed, failure = s.exchange(stream)
			if wasHalfClosed || time.Since(openedAt) > time.Second {
				failures = 1
			}
		}

		if failure.Retry == RetryNever && (topicID == 0 || !consumer.client.connector.isRecoverable(failure)) {
			cancel()
			reason = failure
			return
		}
		if s.beginAttempt(cancel) {
			if shouldWarn(failures) {
				consumer.client.config.logger.Warn("weft: cannot consume; retrying", "topic", s.topic, "error", failure)
			}
			sleep(attempt, backoff(failures, failure))
		}
		cancel()
	}
}

// awaitResume waits while the subscription is paused and has nothing to send. It reports false if ctx has ended.
func (s *subscription) awaitResume(ctx context.Context) bool {
	for ctx.Err() == nil {
		s.consumer.mu.Lock()
		isIdle := s.isSuspended() && !s.leaving && s.acks.isEmpty()
		s.consumer.mu.Unlock()
		if !isIdle {
			return true
		}
		select {
		case <-s.wake:
		case <-ctx.Done():
		}
	}
	return false
}

// beginAttempt reports whether another stream is needed, and lets Close interrupt the wait for it.
func (s *subscription) beginAttempt(interrupt func()) bool {
	s.consumer.mu.Lock()
	defer s.consumer.mu.Unlock()
	s.interrupt = interrupt
	return !s.leaving || !s.acks.isEmpty()
}

func (s *subscription) open(ctx context.Context, topicID uint32) (*subscribeStream, *Error) {
	consumer := s.consumer
	consumer.mu.Lock()
	s.window = s.wantedWindow(time.Now())
	window := uint32(s.window)
	claims := s.claims()
	consumer.mu.Unlock()
	// The node warns if the group has another filter or ack deadline.
	declared := declaredSettings(consumer.config.groupSettings)
	stream, failure := consumer.client.subscribe(ctx, &weftv1.SubscribeOpen{
		Filter:        declared.GetFilter(),
		AckDeadlineMs: declared.GetAckDeadlineMs(),
		Topic:         s.topic,
		Namespace:     consumer.client.config.namespace,
		Group:         consumer.group,
		Start:         consumer.config.start,
		Prefetch:      uint32(consumer.config.prefetch),
		Window:        &window,
		Claims:        claims,
		WatchSettings: true,
		TopicId:       topicID,
	})
	if failure == nil {
		consumer.mu.Lock()
		defer consumer.mu.Unlock()
		s.interrupt = nil
		s.streamsOpened++
		s.stopAbandonTimer()
		s.isGroupPaused = stream.first.GetOpened().GetGroup().GetSettings().GetPaused()
		stream.activity.keepsConnection.Store(true)
		s.maxDeliveries = stream.first.GetOpened().GetGroup().GetSettings().GetMaxDeliveries()
		s.keepsResults = stream.first.GetOpened().GetGroup().GetSettings().GetKeepResultsMs() > 0
		s.setAckDeadline(stream.first.GetOpened().GetAckDeadlineMs())
	}
	return stream, failure
}

// exchange reads a stream to its end while another goroutine writes to it.
func (s *subscription) exchange(stream *subscribeStream) (wasHalfClosed bool, reason *Error) {
	stopWriting := make(chan struct{})
	var writer sync.WaitGroup
	writer.Go(func() { s.write(stream, stopWriting) })
	for {
		response, failure := stream.receive()
		if failure == nil {
			s.handleResponse(response, time.Now())
			continue
		}
		stream.cancel()
		close(stopWriting)
		writer.Wait()
		s.consumer.mu.Lock()
		defer s.consumer.mu.Unlock()
		wasHalfClosed = s.isHalfClosed
		s.streamLost()
		return wasHalfClosed, failure
	}
}

func (s *subscription) write(stream *subscribeStream, stop <-chan struct{}) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-s.wake:
		case <-timer.C:
		case <-stop:
			return
		}
		s.consumer.mu.Lock()
		frames, wakeAt, last := s.nextFrames(time.Now())
		s.consumer.mu.Unlock()
		for _, frame := range frames {
			if stream.send(frame) != nil {
				stream.cancel()
			}
		}
		if last {
			stream.halfClose()
			return
		}
		timer.Reset(time.Until(wakeAt))
	}
}

func (s *subscription) handleResponse(response *weftv1.SubscribeResponse, now time.Time) {
	s.consumer.client.logWarnings(response.GetSettings().GetWarnings())
	deliveries, undecodable := s.decode(response.GetDeliveries().GetDeliveries(), now)
	s.consumer.mu.Lock()
	defer s.consumer.mu.Unlock()
	switch frame := response.Frame.(type) {
	case *weftv1.SubscribeResponse_Deliveries:
		s.accept(deliveries)
		if len(undecodable) > 0 {
			s.queueNack(&weftv1.NackFrame{Ranges: toRanges(undecodable), Reason: "the record is not a valid event"})
		}
	case *weftv1.SubscribeResponse_Ack:
		s.acks.handleAnswer(frame.Ack, now)
		if s.acks.outputs.handleAnswer(frame.Ack, now) || s.leaving || s.isSuspended() || len(s.acks.unsent) > 0 {
			notify(s.wake)
		}
	case *weftv1.SubscribeResponse_Cancelled:
		s.cancelJob(position{frame.Cancelled.Partition, frame.Cancelled.Offset})
	case *weftv1.SubscribeResponse_Epoch:
		s.beginEpoch(frame.Epoch)
	case *weftv1.SubscribeResponse_Settings:
		if group := frame.Settings.Group; group != nil {
			s.maxDeliveries = group.GetSettings().GetMaxDeliveries()
			s.keepsResults = group.GetSettings().GetKeepResultsMs() > 0
			s.isGroupPaused = group.GetSettings().GetPaused()
			s.setAckDeadline(group.AckDeadlineMs)
		}
	}
}

func (s *subscription) decode(messages []*weftv1.Delivery, now time.Time) (deliveries, undecodable []*Delivery) {
	deliveries = make([]*Delivery, 0, len(messages))
	event := &weftv1.Event{}
	for _, message := range messages {
		err := proto.Unmarshal(message.Event, event)
		delivery := &Delivery{
			Record:       Record{eventFromProto(event), s.topic, int(message.Partition), message.Offset},
			Attempt:      int(message.Attempt),
			subscription: s,
			position:     position{message.Partition, message.Offset},
			generation:   generation{message.Epoch, message.Dispatch},
			attempt:      message.Attempt,
			key:          string(event.Key),
			receivedAt:   now,
		}
		if err != nil {
			s.consumer.client.config.logger.Warn("weft: record is not a valid event", append(delivery.logAttributes(), "error", err)...)
			undecodable = append(undecodable, delivery)
			continue
		}
		deliveries = append(deliveries, delivery)
	}
	return deliveries, undecodable
}
