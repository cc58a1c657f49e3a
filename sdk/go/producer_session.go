package weft

import (
	"time"

	"weft.local/weft/weftv1"
)

const (
	frameBytesTarget = 4 << 20
	frameBatchesMax  = 1024
)

// producerSession numbers, batches and retries the events of one producer ID and epoch. It does no I/O.
type producerSession struct {
	id      uint64
	epoch   uint32
	config  *producerConfig
	metrics *topicMetrics
	// batchesIDs is whether the cluster deduplicates batches of several events.
	batchesIDs bool
	// topic is nil until the first stream has opened.
	topic      *weftv1.Topic
	partitions []*partitionQueue
	// nextKeyless and nextToSend rotate through the partitions.
	nextKeyless   int
	nextToSend    int
	lastRequestID uint64
	inFlight      map[uint64]sentBatch
	// lastRetried is the latest error that led to a retry.
	lastRetried *Error
}

type sentBatch struct {
	queue *partitionQueue
	batch *sequencedBatch
}

// setTopic applies the topic's current settings. Events that are already queued keep their partition.
func (s *producerSession) setTopic(topic *weftv1.Topic) {
	if s.topic == nil {
		s.inFlight = map[uint64]sentBatch{}
	}
	for index := uint32(len(s.partitions)); index < topic.Partitions; index++ {
		s.partitions = append(s.partitions, &partitionQueue{index: index})
	}
	// A lower count comes from a node that is behind.
	topic.Partitions = uint32(len(s.partitions))
	s.topic = topic
}

func (s *producerSession) add(events []*queuedEvent, now time.Time) {
	for _, event := range events {
		switch limit := int(s.topic.EventBytesMax); {
		case event.size > limit:
			failEvents([]*queuedEvent{event}, eventTooLarge(event.size, limit))
		case event.hasKey, event.hasID && s.topic.DedupWindowMs > 0:
			s.partitions[event.hash.partition(s.topic)].add(event, now)
		default:
			s.partitions[s.nextKeyless].add(event, now)
			s.nextKeyless = (s.nextKeyless + 1) % len(s.partitions)
		}
	}
}

// nextFrame returns the batches that are ready, and the time at which more may be ready, or zero.
func (s *producerSession) nextFrame(now time.Time) (frame []*weftv1.EventBatch, wakeAt time.Time) {
	bytes := 0
	for range s.partitions {
		queue := s.partitions[s.nextToSend]
		s.nextToSend = (s.nextToSend + 1) % len(s.partitions)
		for {
			batch, readyAt := queue.next(now, s.config.linger, s.topic.DedupWindowMs > 0 && !s.batchesIDs)
			if batch == nil {
				wakeAt = earliest(wakeAt, readyAt)
				break
			}
			s.lastRequestID++
			s.inFlight[s.lastRequestID] = sentBatch{queue, batch}
			message := &weftv1.EventBatch{
				RequestId:     s.lastRequestID,
				Partition:     queue.index,
				FirstSequence: batch.firstSequence,
				Condition:     batch.condition,
			}
			// Unknown fields are written as they are, which avoids encoding the events again.
			message.ProtoReflect().SetUnknown(batch.payload)
			frame = append(frame, message)
			if bytes += len(batch.payload); bytes >= frameBytesTarget || len(frame) == frameBatchesMax {
				return frame, now
			}
		}
	}
	return frame, wakeAt
}

// handleAnswer applies the response to one batch. It returns the error if that ends the session or needs a new stream.
func (s *producerSession) handleAnswer(answer *weftv1.PublishAnswer, now time.Time) *Error {
	sent, found := s.inFlight[answer.RequestId]
	if !found {
		return nil
	}
	delete(s.inFlight, answer.RequestId)
	sent.batch.inFlight = false
	sent.queue.inFlight--

	if receipt := answer.GetReceipt(); receipt != nil {
		s.metrics.recordSend(now.Sub(sent.batch.firstSentAt), "")
		s.complete(sent.batch.events, receipt, answer.Rejected)
		sent.queue.resolve(sent.batch, now)
		return nil
	}

	failure := errorFromProto(answer.GetError())
	isExplainedGap := failure.Code == ErrSequenceGap && sent.batch.pipelined
	if failure.Retry == RetryNever && !isExplainedGap {
		return failure
	}
	sent.batch.mayBeStored = sent.batch.mayBeStored || failure.Retry == RetryIfIdempotent
	sent.queue.scheduleRetry(failure, now)
	if !isExplainedGap {
		s.lastRetried = failure
	}
	if failure.Code == ErrNotReady || failure.Code == ErrUnauthenticated {
		return failure
	}
	return nil
}

func (s *producerSession) complete(events []*queuedEvent, receipt *weftv1.Receipt, rejected []*weftv1.RejectedEvent) {
	duplicates := receipt.Duplicates
	var position, valid uint32
	for index, event := range events {
		if len(rejected) > 0 && int(rejected[0].Index) == index {
			event.result.err = errorFromProto(rejected[0].Error)
			rejected = rejected[1:]
			continue
		}
		if len(duplicates) > 0 && duplicates[0].Index == valid {
			event.result.receipt = duplicates[0].Receipt
			duplicates = duplicates[1:]
		} else {
			event.result.receipt = receipt
			event.result.position = position
			position++
		}
		valid++
	}
	completeEvents(events)
}

// streamLost makes the next stream send all unresolved batches again.
func (s *producerSession) streamLost() {
	for _, sent := range s.inFlight {
		sent.batch.inFlight = false
		sent.batch.mayBeStored = true
		sent.queue.inFlight--
	}
	clear(s.inFlight)
}

// stalledSince returns the oldest progress of any partition that has events, or zero if none has.
func (s *producerSession) stalledSince() time.Time {
	var oldest time.Time
	for _, queue := range s.partitions {
		if !queue.isIdle() {
			oldest = earliest(oldest, queue.progressAt)
		}
	}
	return oldest
}

// withdraw fails the events of one producer. Those that have sequence numbers are still sent, because others follow them.
func (s *producerSession) withdraw(buffer *eventBuffer, cause *Error) {
	var numbered []*queuedEvent
	for _, queue := range s.partitions {
		for _, batch := range queue.window {
			for index, event := range batch.events {
				if event.buffer == buffer {
					numbered = append(numbered, event)
					batch.events[index] = &queuedEvent{result: &PendingReceipt{}}
				}
			}
		}
		withdrawn := extractEvents(&queue.queued, buffer)
		for _, event := range withdrawn {
			queue.queuedBytes -= event.size
		}
		failEvents(withdrawn, cause)
	}
	failEvents(numbered, possiblyStored(cause))
}

// fail ends all events of a session that has no stream.
func (s *producerSession) fail(cause *Error) {
	for _, queue := range s.partitions {
		for _, batch := range queue.window {
			if batch.resolved {
				continue
			}
			failure := notStored(cause)
			if batch.mayBeStored {
				failure = possiblyStored(cause)
			}
			s.metrics.recordSend(time.Since(batch.firstSentAt), string(failure.Code))
			failEvents(batch.events, failure)
		}
		failEvents(queue.queued, notStored(cause))
	}
}

// notStored is the error of an event that is certainly not stored, whatever happened to other events.
func notStored(cause *Error) *Error {
	if cause.Retry != RetryIfIdempotent {
		return cause
	}
	failure := *cause
	failure.Retry = RetrySame
	if failure.Code == ErrOutcomeUnknown {
		failure.Code = ErrDeadline
	}
	return &failure
}

func possiblyStored(cause *Error) *Error {
	if cause.Code == ErrUnknownTopic {
		return cause
	}
	failure := newError(ErrOutcomeUnknown, RetryIfIdempotent, "the event may be stored: %s", cause.Message)
	failure.cause = cause
	if cause.isAccessError() {
		failure.Code = cause.Code
		failure.Retry = RetryNever
	}
	return failure
}

// earliest treats the zero time as never.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
