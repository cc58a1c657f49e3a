package weft

import (
	"context"
	"slices"
	"sync"
)

// eventOverheadBytes approximates the memory of an event's bookkeeping.
const eventOverheadBytes = 256

// eventBuffer bounds and flushes the events of one producer that have no result.
type eventBuffer struct {
	bytesMax int
	metrics  *topicMetrics
	failures unreadFailures
	// enqueue passes an event to the sending goroutine. It is called with mu held.
	enqueue func(*queuedEvent)
	// turn admits blocked callers one at a time, so that small events cannot starve a large one. freed wakes that caller.
	turn  chan struct{}
	freed chan struct{}

	mu         sync.Mutex
	bytes      int
	unresolved int
	nextSerial uint64
	blocked    int
	rejection  *Error
	flushes    map[*flushWaiter]struct{}
}

type flushWaiter struct {
	serialEnd uint64
	remaining int
	done      chan struct{}
}

func newEventBuffer(bytesMax int, metrics *topicMetrics, enqueue func(*queuedEvent)) *eventBuffer {
	return &eventBuffer{
		bytesMax: bytesMax,
		metrics:  metrics,
		enqueue:  enqueue,
		turn:     make(chan struct{}, 1),
		freed:    make(chan struct{}, 1),
		flushes:  map[*flushWaiter]struct{}{},
	}
}

func (b *eventBuffer) push(ctx context.Context, event *queuedEvent) error {
	b.mu.Lock()
	if b.blocked == 0 && b.tryPush(event) {
		b.mu.Unlock()
		return nil
	}
	b.blocked++
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		b.blocked--
		b.mu.Unlock()
	}()

	select {
	case b.turn <- struct{}{}:
		defer func() { <-b.turn }()
	case <-ctx.Done():
		return b.fullError(ctx)
	}
	for {
		b.mu.Lock()
		pushed := b.tryPush(event)
		rejection := b.rejection
		b.mu.Unlock()
		if pushed {
			return nil
		} else if rejection != nil {
			return rejection
		}
		select {
		case <-b.freed:
		case <-ctx.Done():
			return b.fullError(ctx)
		}
	}
}

func (b *eventBuffer) fullError(ctx context.Context) error {
	return contextError(ctx, newError(ErrDeadline, RetrySame, "the producer's buffer of %d bytes stayed full", b.bytesMax))
}

// tryPush requires b.mu. An empty buffer accepts an event of any size.
func (b *eventBuffer) tryPush(event *queuedEvent) bool {
	cost := event.size + eventOverheadBytes
	if b.rejection != nil || b.bytes > 0 && b.bytes+cost > b.bytesMax {
		return false
	}
	event.serial = b.nextSerial
	b.nextSerial++
	b.bytes += cost
	b.unresolved++
	event.buffer = b
	b.enqueue(event)
	return true
}

// completeEvents passes events whose results are written to their buffers.
func completeEvents(events []*queuedEvent) {
	for len(events) > 0 {
		buffer := events[0].buffer
		count := 1
		for count < len(events) && events[count].buffer == buffer {
			count++
		}
		if buffer != nil {
			buffer.complete(events[:count])
		}
		events = events[count:]
	}
}

func failEvents(events []*queuedEvent, failure *Error) {
	for _, event := range events {
		event.result.err = failure
	}
	completeEvents(events)
}

// extractEvents removes and returns the events of one buffer.
func extractEvents(events *[]*queuedEvent, buffer *eventBuffer) (extracted []*queuedEvent) {
	*events = slices.DeleteFunc(*events, func(event *queuedEvent) bool {
		if event.buffer == buffer {
			extracted = append(extracted, event)
		}
		return event.buffer == buffer
	})
	return extracted
}

// complete announces the results that have been written into the events, and frees their capacity.
func (b *eventBuffer) complete(events []*queuedEvent) {
	b.countResults(events)
	for _, event := range events {
		if event.isAsync && event.result.err != nil {
			event.result.tally.Store(b.failures.add(event.result.err))
		}
		close(event.result.done)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.unresolved -= len(events)
	for _, event := range events {
		b.bytes -= event.size + eventOverheadBytes
	}
	for waiter := range b.flushes {
		for _, event := range events {
			if event.serial < waiter.serialEnd {
				waiter.remaining--
			}
		}
		if waiter.remaining == 0 {
			close(waiter.done)
			delete(b.flushes, waiter)
		}
	}
	notify(b.freed)
}

// countResults counts each run of events with the same result at once.
func (b *eventBuffer) countResults(events []*queuedEvent) {
	first := 0
	for index, event := range events {
		failure := event.result.err
		if index+1 < len(events) && events[index+1].result.err == failure {
			continue
		}
		errorType := ""
		if failure != nil {
			errorType = string(failure.Code)
		}
		b.metrics.countSent(index+1-first, errorType)
		first = index + 1
	}
}

// reject makes all further pushes fail.
func (b *eventBuffer) reject(failure *Error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.rejection == nil {
		b.rejection = failure
	}
	notify(b.freed)
}

func (b *eventBuffer) flush(ctx context.Context) error {
	b.mu.Lock()
	if b.unresolved == 0 {
		b.mu.Unlock()
		return nil
	}
	waiter := &flushWaiter{serialEnd: b.nextSerial, remaining: b.unresolved, done: make(chan struct{})}
	b.flushes[waiter] = struct{}{}
	b.mu.Unlock()

	select {
	case <-waiter.done:
		return nil
	case <-ctx.Done():
		b.mu.Lock()
		defer b.mu.Unlock()
		delete(b.flushes, waiter)
		return contextError(ctx, nil)
	}
}
