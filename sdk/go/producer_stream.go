package weft

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"weft.local/weft/weftv1"
)

const (
	// producerIdleTimeout is how long an unused producer keeps its stream.
	producerIdleTimeout = time.Minute
	// finalAnswersTimeout bounds the wait for responses in flight before a stream is abandoned.
	finalAnswersTimeout = 2 * time.Second
	stallCheckInterval  = 250 * time.Millisecond
)

type publishStream = nodeStream[weftv1.PublishStreamResponse]

// run is the sending goroutine. It exits when it has neither events nor a stream.
func (s *eventSender) run() {
	failures := 0
	var waitingSince time.Time
	for ctx := s.nextAttempt(); ctx != nil; ctx = s.nextAttempt() {
		if waitingSince.IsZero() {
			waitingSince = time.Now()
		}
		giveUpAt := earliest(waitingSince.Add(s.config.deliveryTimeout), s.stallDeadline())
		stream, failure := s.open(ctx, min(time.Until(giveUpAt), s.client.config.requestTimeout))
		if failure == nil {
			openedAt := time.Now()
			failure = s.exchange(stream)
			waitingSince = time.Time{}
			giveUpAt = s.stallDeadline()
			if time.Since(openedAt) > time.Second {
				failures = 0
			}
		}

		if s.ctx.Err() != nil {
			failure = closedError("producer")
		} else if ctx.Err() != nil {
			continue
		}
		switch {
		case failure == nil:
		case failure.Code == ErrUnknownTopic && s.session != nil && s.session.topic != nil && s.stallDeadline().IsZero():
			// No event was meant for the deleted topic, so later events go to its successor, if there is one.
			s.session = nil
		case failure.Retry == RetryNever:
			s.endSession(failure)
			waitingSince = time.Time{}
		case !giveUpAt.IsZero() && !time.Now().Before(giveUpAt):
			timedOut := *failure
			timedOut.Message = "no progress within the delivery timeout: " + failure.Message
			s.endSession(&timedOut)
			waitingSince = time.Time{}
		default:
			if failures++; shouldWarn(failures) {
				s.client.config.logger.Warn("weft: cannot publish; retrying", "topic", s.topic, "error", failure)
			}
			sleep(ctx, min(backoff(failures, failure), s.config.deliveryTimeout))
		}
	}
}

// stallDeadline returns when the session fails unless it makes progress, or zero if it has no events.
func (s *eventSender) stallDeadline() time.Time {
	if s.session != nil {
		if since := s.session.stalledSince(); !since.IsZero() {
			return since.Add(s.config.stallTimeout())
		}
	}
	return time.Time{}
}

func (s *eventSender) endSession(cause *Error) {
	if cause.Code == ErrProducerFenced && s.config.name != "" {
		s.namedBuffer.reject(cause)
	}
	// Taking these first keeps an event that a caller publishes in reaction to the failure out of it.
	unassigned := s.take()
	if s.session != nil {
		s.session.fail(cause)
		s.session = nil
	}
	failEvents(unassigned, notStored(cause))
}

// open starts a stream, and a session if there is none.
func (s *eventSender) open(ctx context.Context, timeout time.Duration) (*publishStream, *Error) {
	if s.session == nil {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		opened, err := weftv1.NewEventsClient(s.client.idempotent()).OpenProducer(ctx, &weftv1.OpenProducerRequest{Name: s.config.name})
		if err != nil {
			// The only error of another type is the cancellation of ctx.
			failure := closedError("producer")
			errors.As(err, &failure)
			return nil, failure
		}
		s.session = &producerSession{
			id: opened.ProducerId, epoch: opened.ProducerEpoch, batchesIDs: opened.BatchesIds, config: &s.config, metrics: s.metrics,
		}
	}

	open := &weftv1.PublishOpen{
		Topic:             s.topic,
		Namespace:         s.client.config.namespace,
		Ack:               weftv1.Ack(s.config.ack),
		WatchSettings:     true,
		HeartbeatMs:       streamHeartbeatMs,
		FollowsPartitions: true,
		KnownPartitions:   uint32(len(s.session.partitions)),
		TopicId:           s.session.topic.GetId(),
		ProducerId:        s.session.id,
		ProducerEpoch:     s.session.epoch,
	}
	if s.config.ack == AckHandled {
		open.HandledTimeoutMs = toMillis(s.config.handledTimeout)
		if s.config.handledGroups != "" {
			open.Groups = strings.Split(s.config.handledGroups, groupSeparator)
		}
	}
	request := &weftv1.PublishStreamRequest{Frame: &weftv1.PublishStreamRequest_Open{Open: open}}
	stream, failure := openStream[weftv1.PublishStreamResponse](ctx, s.client, timeout, weftv1.Events_PublishStream_FullMethodName, request, s.config.compression)
	if failure != nil {
		return nil, failure
	}
	topic := stream.first.GetOpened().GetTopic()
	if topic.GetPartitions() == 0 || topic.Partitioner > weftv1.Partitioner_PARTITIONER_MURMUR2 {
		stream.cancel()
		return nil, newError(ErrFeatureLevel, RetryNever, "topic %q has settings that this SDK does not support; upgrade it", s.topic)
	}
	s.session.setTopic(topic)
	return stream, nil
}

// publishPipes moves frames to and from a stream, so that the session never blocks on flow control.
type publishPipes struct {
	// writable receives a signal when frames can take one frame without blocking.
	writable  chan struct{}
	frames    chan []*weftv1.EventBatch
	responses chan *weftv1.PublishStreamResponse
	// failure is set before responses is closed.
	failure *Error
}

func startPublishPipes(stream *publishStream) *publishPipes {
	pipes := &publishPipes{
		writable:  make(chan struct{}, 1),
		frames:    make(chan []*weftv1.EventBatch, 1),
		responses: make(chan *weftv1.PublishStreamResponse, 16),
	}
	go func() {
		for batches := range pipes.frames {
			frame := &weftv1.PublishStreamRequest_Batches{Batches: &weftv1.PublishBatches{Batches: batches}}
			if stream.send(&weftv1.PublishStreamRequest{Frame: frame}) != nil {
				stream.cancel()
			}
			notify(pipes.writable)
		}
	}()
	go func() {
		defer close(pipes.responses)
		for {
			response, failure := stream.receive()
			if failure != nil {
				pipes.failure = failure
				return
			}
			for _, answer := range response.Answers {
				if answer.GetError().GetCode() == weftv1.ErrorCode_ERROR_CODE_UNAUTHENTICATED && stream.token.isReplaced() {
					answer.GetError().Retry = weftv1.Retry_RETRY_IF_IDEMPOTENT
				}
			}
			pipes.responses <- response
		}
	}()
	return pipes
}

// exchange uses one stream until it fails. It returns nil if the producer has been idle for long.
func (s *eventSender) exchange(stream *publishStream) *Error {
	pipes := startPublishPipes(stream)
	defer func() {
		close(pipes.frames)
		stream.cancel()
		for response := range pipes.responses {
			s.handleResponse(response)
		}
		s.session.streamLost()
	}()
	wake := time.NewTimer(0)
	defer wake.Stop()
	stallCheck := time.NewTicker(stallCheckInterval)
	defer stallCheck.Stop()

	writable := true
	activeAt := time.Now()
	for {
		now := time.Now()
		if events := s.take(); len(events) > 0 {
			s.session.add(events, now)
			activeAt = now
		}
		if writable {
			frame, wakeAt := s.session.nextFrame(now)
			if len(frame) > 0 {
				pipes.frames <- frame
				writable = false
			} else if !wakeAt.IsZero() {
				wake.Reset(wakeAt.Sub(now))
			}
		}

		// While a frame is being written, new events gather in the buffer.
		arrived := s.arrived
		if !writable {
			arrived = nil
		}
		select {
		case <-arrived:
		case <-wake.C:
		case <-pipes.writable:
			writable = true
		case response, isOpen := <-pipes.responses:
			if !isOpen {
				return pipes.failure
			}
			if failure := s.handleResponse(response); failure != nil {
				return s.awaitFinalAnswers(pipes, stream.conn.report(failure))
			}
		case now := <-stallCheck.C:
			if deadline := s.stallDeadline(); deadline.IsZero() && now.Sub(activeAt) > producerIdleTimeout {
				return nil
			} else if !deadline.IsZero() && now.After(deadline) {
				return cmp.Or(s.session.lastRetried, newError(ErrDeadline, RetryIfIdempotent, "the node did not respond"))
			}
		}
	}
}

// handleResponse returns the most severe error that ends the stream, if any.
func (s *eventSender) handleResponse(response *weftv1.PublishStreamResponse) *Error {
	if topic := response.GetOpened().GetTopic(); topic != nil {
		s.session.setTopic(topic)
	}
	var worst *Error
	now := time.Now()
	for _, answer := range response.Answers {
		worst = moreSevere(worst, s.session.handleAnswer(answer, now))
	}
	return worst
}

// awaitFinalAnswers collects the responses in flight, so that as few outcomes as possible stay unknown.
func (s *eventSender) awaitFinalAnswers(pipes *publishPipes, failure *Error) *Error {
	timeout := time.After(finalAnswersTimeout)
	for len(s.session.inFlight) > 0 {
		select {
		case response, isOpen := <-pipes.responses:
			if !isOpen {
				return failure
			}
			failure = moreSevere(failure, s.handleResponse(response))
		case <-timeout:
			return failure
		}
	}
	return failure
}

func moreSevere(first, second *Error) *Error {
	if first == nil || second != nil && first.Retry != RetryNever && second.Retry == RetryNever {
		return second
	}
	return first
}
