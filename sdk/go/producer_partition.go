package weft

import (
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	"weft.local/weft/weftv1"
)

const (
	batchBytesTarget = 128 << 10
	batchEventsMax   = 4096
	// batchWindow is the number of receipts that a partition's leader keeps for each producer.
	batchWindow = 16
	// batchEventsField is the number of EventBatch.events.
	batchEventsField = 4
)

// sequencedBatch is a numbered batch, whose content never changes.
type sequencedBatch struct {
	firstSequence uint64
	events        []*queuedEvent
	// payload holds the events as encoded fields of an EventBatch.
	payload     []byte
	condition   *weftv1.Condition
	firstSentAt time.Time
	inFlight    bool
	resolved    bool
	// mayBeStored is set once an attempt has had an unknown outcome.
	mayBeStored bool
	// pipelined reports that an earlier batch was unresolved at the latest attempt, which explains a sequence gap.
	pipelined bool
}

// partitionQueue holds the unresolved events of one partition. It does no I/O.
type partitionQueue struct {
	index        uint32
	queued       []*queuedEvent
	queuedBytes  int
	queuedAt     time.Time
	nextSequence uint64
	// window runs from the oldest unresolved batch to the newest.
	window   []*sequencedBatch
	inFlight int
	// After a failure, recovering blocks sending until all responses have arrived and retryAt has passed.
	recovering bool
	retryAt    time.Time
	failures   int
	// progressAt is the time of the latest receipt, or of the first event after an idle period.
	progressAt time.Time
}

func (q *partitionQueue) isIdle() bool { return len(q.queued) == 0 && len(q.window) == 0 }

func (q *partitionQueue) add(event *queuedEvent, now time.Time) {
	if q.isIdle() {
		q.progressAt = now
	}
	if len(q.queued) == 0 {
		q.queuedAt = now
	}
	q.queued = append(q.queued, event)
	q.queuedBytes += event.size
}

// next returns the batch to send now and marks it as in flight. Otherwise it returns when to ask again, which is zero
// if only a response or a new event can change the result.
func (q *partitionQueue) next(now time.Time, linger time.Duration, idsAlone bool) (*sequencedBatch, time.Time) {
	if q.recovering {
		if q.inFlight > 0 {
			return nil, time.Time{}
		}
		if now.Before(q.retryAt) {
			return nil, q.retryAt
		}
		q.recovering = false
	}

	position := slices.IndexFunc(q.window, func(batch *sequencedBatch) bool { return !batch.inFlight && !batch.resolved })
	if position < 0 {
		if len(q.queued) == 0 || len(q.window) == batchWindow {
			return nil, time.Time{}
		}
		isFull := q.queuedBytes >= batchBytesTarget || len(q.queued) >= batchEventsMax || q.queued[0].travelsAlone(idsAlone)
		if due := q.queuedAt.Add(linger); q.inFlight > 0 && !isFull && now.Before(due) {
			return nil, due
		}
		position = len(q.window)
		q.window = append(q.window, q.cutBatch(idsAlone))
		q.window[position].firstSentAt = now
	}

	batch := q.window[position]
	batch.inFlight = true
	batch.pipelined = position > 0
	q.inFlight++
	return batch, time.Time{}
}

func (e *queuedEvent) travelsAlone(idsAlone bool) bool {
	return e.condition != nil || idsAlone && e.hasID
}

func (q *partitionQueue) cutBatch(idsAlone bool) *sequencedBatch {
	first := q.queued[0]
	count := 1
	bytes := first.size
	for !first.travelsAlone(idsAlone) && count < min(len(q.queued), batchEventsMax) {
		event := q.queued[count]
		if event.travelsAlone(idsAlone) || event.deliverAtMs != first.deliverAtMs || bytes+event.size > batchBytesTarget {
			break
		}
		count++
		bytes += event.size
	}

	const tagAndLengthBytesMax = 5
	batch := &sequencedBatch{
		firstSequence: q.nextSequence,
		events:        slices.Clone(q.queued[:count]),
		payload:       make([]byte, 0, bytes+count*tagAndLengthBytesMax),
		condition:     first.condition,
	}
	for _, event := range batch.events {
		batch.payload = protowire.AppendTag(batch.payload, batchEventsField, protowire.BytesType)
		batch.payload = protowire.AppendBytes(batch.payload, event.encoded)
		event.encoded = nil
	}
	clear(q.queued[:count])
	q.queued = q.queued[count:]
	q.queuedBytes -= bytes
	q.nextSequence += uint64(count)
	return batch
}

func (q *partitionQueue) resolve(batch *sequencedBatch, now time.Time) {
	*batch = sequencedBatch{resolved: true}
	q.failures = 0
	q.progressAt = now
	for len(q.window) > 0 && q.window[0].resolved {
		q.window = slices.Delete(q.window, 0, 1)
	}
}

func (q *partitionQueue) scheduleRetry(cause *Error, now time.Time) {
	if !q.recovering {
		q.recovering = true
		q.failures++
	}
	if retryAt := now.Add(backoff(q.failures, cause)); retryAt.After(q.retryAt) {
		q.retryAt = retryAt
	}
}
