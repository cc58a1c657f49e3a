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
func (p *Producer) run() {
	failures := 0
	var waitingSince time.Time
	for !p.buffer.stopIfIdle() {
		if waitingSince.IsZero() {
			waitingSince = time.Now()
		}
		giveUpAt := earliest(waitingSince.Add(p.config.deliveryTimeout), p.stallDeadline())
		stream, failure := p.open(min(time.Until(giveUpAt), p.client.config.requestTimeout))
		if failure == nil {
			openedAt := time.Now()
			failure = p.exchange(stream)
			waitingSince = time.Time{}
			giveUpAt = p.stallDeadline()
			if time.Since(openedAt) > time.Second {
				failures = 0
			}
		}

		if p.ctx.Err() != nil {
			failure = closedError("producer")
		}
		switch {
		case failure == nil:
		case failure.Code == ErrUnknownTopic && p.session != nil && p.session.topic != nil && p.stallDeadline().IsZero():
			// No event was meant for the deleted topic, so later events go to its successor, if there is one.
			p.session = nil
		case failure.Retry == RetryNever:
			p.endSession(failure)
			waitingSince = time.Time{}
		case !giveUpAt.IsZero() && !time.Now().Before(giveUpAt):
			timedOut := *failure
			timedOut.Message = "no progress within the delivery timeout: " + failure.Message
			p.endSession(&timedOut)
			waitingSince = time.Time{}
		default:
			if failures++; shouldWarn(failures) {
				p.client.config.logger.Warn("weft: cannot publish; retrying", "topic", p.topic, "error", failure)
			}
			sleep(p.ctx, min(backoff(failures, failure), p.config.deliveryTimeout))
		}
	}
}

// stallDeadline returns when the session fails unless it makes progress, or zero if it has no events.
func (p *Producer) stallDeadline() time.Time {
	if p.session != nil {
		if since := p.session.stalledSince(); !since.IsZero() {
			return since.Add(p.config.stallTimeout())
		}
	}
	return time.Time{}
}

func (p *Producer) endSession(cause *Error) {
	if cause.Code == ErrProducerFenced && p.config.name != "" {
		p.buffer.reject(cause)
	}
	// Taking these first keeps an event that a caller publishes in reaction to the failure out of it.
	unassigned := p.buffer.take()
	if p.session != nil {
		p.session.fail(cause)
		p.session = nil
	}
	p.buffer.fail(unassigned, notStored(cause))
}

// open starts a stream, and a session if there is none.
func (p *Producer) open(timeout time.Duration) (*publishStream, *Error) {
	if p.session == nil {
		ctx, cancel := context.WithTimeout(p.ctx, timeout)
		defer cancel()
		opened, err := weftv1.NewEventsClient(p.client.idempotent()).OpenProducer(ctx, &weftv1.OpenProducerRequest{Name: p.config.name})
		if err != nil {
			// The only error of another type is the cancellation of p.ctx.
			failure := closedError("producer")
			errors.As(err, &failure)
			return nil, failure
		}
		p.session = &producerSession{id: opened.ProducerId, epoch: opened.ProducerEpoch, config: &p.config, buffer: p.buffer}
	}

	open := &weftv1.PublishOpen{
		Topic:         p.topic,
		Namespace:     p.client.config.namespace,
		Ack:           weftv1.Ack(p.config.ack),
		WatchSettings: true,
		TopicId:       p.session.topic.GetId(),
		ProducerId:    p.session.id,
		ProducerEpoch: p.session.epoch,
	}
	if p.config.ack == AckHandled {
		open.HandledTimeoutMs = toMillis(p.config.handledTimeout)
		if p.config.handledGroups != "" {
			open.Groups = strings.Split(p.config.handledGroups, groupSeparator)
		}
	}
	request := &weftv1.PublishStreamRequest{Frame: &weftv1.PublishStreamRequest_Open{Open: open}}
	stream, failure := openStream[weftv1.PublishStreamResponse](p.ctx, p.client, timeout, weftv1.Events_PublishStream_FullMethodName, request, p.config.compression)
	if failure != nil {
		return nil, failure
	}
	topic := stream.first.GetOpened().GetTopic()
	if topic.GetPartitions() == 0 || topic.Partitioner > weftv1.Partitioner_PARTITIONER_MURMUR2 {
		stream.cancel()
		return nil, newError(ErrFeatureLevel, RetryNever, "topic %q has settings that this SDK does not support; upgrade it", p.topic)
	}
	p.session.setTopic(topic)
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
func (p *Producer) exchange(stream *publishStream) *Error {
	pipes := startPublishPipes(stream)
	defer func() {
		close(pipes.frames)
		stream.cancel()
		for response := range pipes.responses {
			p.handleResponse(response)
		}
		p.session.streamLost()
	}()
	wake := time.NewTimer(0)
	defer wake.Stop()
	stallCheck := time.NewTicker(stallCheckInterval)
	defer stallCheck.Stop()

	writable := true
	activeAt := time.Now()
	for {
		now := time.Now()
		if events := p.buffer.take(); len(events) > 0 {
			p.session.add(events, now)
			activeAt = now
		}
		if writable {
			frame, wakeAt := p.session.nextFrame(now)
			if len(frame) > 0 {
				pipes.frames <- frame
				writable = false
			} else if !wakeAt.IsZero() {
				wake.Reset(wakeAt.Sub(now))
			}
		}

		// While a frame is being written, new events gather in the buffer.
		arrived := p.buffer.arrived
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
			if failure := p.handleResponse(response); failure != nil {
				return p.awaitFinalAnswers(pipes, failure)
			}
		case now := <-stallCheck.C:
			if deadline := p.stallDeadline(); deadline.IsZero() && now.Sub(activeAt) > producerIdleTimeout {
				return nil
			} else if !deadline.IsZero() && now.After(deadline) {
				return cmp.Or(p.session.lastRetried, newError(ErrDeadline, RetryIfIdempotent, "the node did not respond"))
			}
		}
	}
}

// handleResponse returns the most severe error that ends the stream, if any.
func (p *Producer) handleResponse(response *weftv1.PublishStreamResponse) *Error {
	if topic := response.GetOpened().GetTopic(); topic != nil {
		p.session.setTopic(topic)
	}
	var worst *Error
	now := time.Now()
	for _, answer := range response.Answers {
		worst = moreSevere(worst, p.session.handleAnswer(answer, now))
	}
	return worst
}

// awaitFinalAnswers collects the responses in flight, so that as few outcomes as possible stay unknown.
func (p *Producer) awaitFinalAnswers(pipes *publishPipes, failure *Error) *Error {
	timeout := time.After(finalAnswersTimeout)
	for len(p.session.inFlight) > 0 {
		select {
		case response, isOpen := <-pipes.responses:
			if !isOpen {
				return failure
			}
			failure = moreSevere(failure, p.handleResponse(response))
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
