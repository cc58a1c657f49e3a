package weft

import (
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	"go.opentelemetry.io/otel/metric/noop"
	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

// scriptedSession is a session with a manual clock, whose test plays the node.
type scriptedSession struct {
	*producerSession
	buffer *eventBuffer
	t      *testing.T
	now    time.Time
}

func newScriptedSession(t *testing.T, topic *weftv1.Topic) *scriptedSession {
	metrics := newClientMetrics(noop.NewMeterProvider()).forTopic("orders", "")
	session := &producerSession{config: &defaultProducerConfig, metrics: metrics}
	topic.EventBytesMax = 1000
	session.setTopic(topic)
	return &scriptedSession{session, newEventBuffer(32<<20, metrics, func(*queuedEvent) {}), t, time.Unix(1, 0)}
}

func (s *scriptedSession) publish(event Event) *PendingReceipt {
	queued, failure := newQueuedEvent(&event, nil)
	if failure != nil {
		s.t.Fatal(failure)
	}
	if err := s.buffer.push(context.Background(), queued); err != nil {
		s.t.Fatal(err)
	}
	s.add([]*queuedEvent{queued}, s.now)
	return queued.result
}

// frameAfter advances the clock, and returns the next frame as the node decodes it.
func (s *scriptedSession) frameAfter(pause time.Duration) []*weftv1.EventBatch {
	s.now = s.now.Add(pause)
	batches, _ := s.nextFrame(s.now)
	encoded, err := proto.Marshal(&weftv1.PublishBatches{Batches: batches})
	decoded := &weftv1.PublishBatches{}
	if err = errors.Join(err, proto.Unmarshal(encoded, decoded)); err != nil {
		s.t.Fatal(err)
	}
	return decoded.Batches
}

func (s *scriptedSession) accept(batch *weftv1.EventBatch, offset uint64, rejected ...*weftv1.RejectedEvent) {
	receipt := &weftv1.PublishAnswer_Receipt{Receipt: &weftv1.Receipt{Partition: batch.Partition, Offset: &offset}}
	s.handleAnswer(&weftv1.PublishAnswer{RequestId: batch.RequestId, Result: receipt, Rejected: rejected}, s.now)
}

func (s *scriptedSession) reject(batch *weftv1.EventBatch, code weftv1.ErrorCode, retry weftv1.Retry) *Error {
	result := &weftv1.PublishAnswer_Error{Error: &weftv1.Error{Code: code, Retry: retry}}
	return s.handleAnswer(&weftv1.PublishAnswer{RequestId: batch.RequestId, Result: result}, s.now)
}

func resultOf(t *testing.T, pending *PendingReceipt) (Receipt, error) {
	t.Helper()
	select {
	case <-pending.Done():
	default:
		t.Fatal("the event has no result")
	}
	return pending.Wait(t.Context())
}

func wantCode(t *testing.T, err error, code Code) {
	t.Helper()
	if failure := (*Error)(nil); !errors.As(err, &failure) || failure.Code != code || !errors.Is(err, code) {
		t.Fatalf("got %v, want %s", err, code)
	}
}

func wantLen[T any](t *testing.T, items []T, count int) []T {
	t.Helper()
	if len(items) != count {
		t.Fatalf("got %d items, want %d: %v", len(items), count, items)
	}
	return items
}

func TestGathersOnlyBehindABatchInFlight(t *testing.T) {
	s := newScriptedSession(t, &weftv1.Topic{Partitions: 1})
	s.publish(Event{})
	wantLen(t, s.frameAfter(0), 1)
	s.publish(Event{})
	s.publish(Event{})
	wantLen(t, s.frameAfter(19*time.Millisecond), 0)
	second := wantLen(t, s.frameAfter(time.Millisecond), 1)[0]
	if second.FirstSequence != 1 || len(second.Events) != 2 {
		t.Fatalf("got %v", second)
	}
}

func TestUsesPartitionsThatTheTopicGains(t *testing.T) {
	s := newScriptedSession(t, &weftv1.Topic{Partitions: 1})
	before := s.publish(Event{Key: []byte("NA")})
	inFlight := wantLen(t, s.frameAfter(0), 1)[0]
	s.setTopic(&weftv1.Topic{Partitions: 64, EventBytesMax: 1000})
	// A node that is behind reports the old count.
	s.setTopic(&weftv1.Topic{Partitions: 1, EventBytesMax: 1000})
	s.publish(Event{Key: []byte("NA")})
	if batch := wantLen(t, s.frameAfter(0), 1)[0]; batch.Partition != 29 || batch.FirstSequence != 0 {
		t.Fatalf("got %v", batch)
	}
	s.accept(inFlight, 7)
	if receipt, err := resultOf(t, before); err != nil || receipt.Offset != 7 || !s.partitions[0].isIdle() {
		t.Fatalf("got %+v, %v", receipt, err)
	}
}

func TestWithdrawingAProducerLeavesTheEventsOfOthers(t *testing.T) {
	staying := newScriptedSession(t, &weftv1.Topic{Partitions: 1})
	leaving := *staying
	leaving.buffer = newEventBuffer(1<<20, staying.metrics, func(*queuedEvent) {})
	results := []*PendingReceipt{leaving.publish(Event{}), staying.publish(Event{})}
	first := wantLen(t, staying.frameAfter(0), 1)[0]
	results = append(results, leaving.publish(Event{}), staying.publish(Event{}))

	staying.withdraw(leaving.buffer, closedError("producer"))
	_, err := resultOf(t, results[0])
	wantCode(t, err, ErrOutcomeUnknown)
	_, err = resultOf(t, results[2])
	wantCode(t, err, closedError("producer").Code)

	staying.accept(first, 10)
	second := wantLen(t, staying.frameAfter(0), 1)[0]
	wantLen(t, second.Events, 1)
	staying.accept(second, 12)
	for index, offset := range map[int]uint64{1: 11, 3: 12} {
		if receipt, err := resultOf(t, results[index]); err != nil || receipt.Offset != offset {
			t.Fatalf("event %d: got %+v, %v", index, receipt, err)
		}
	}
	if staying.buffer.bytes != 0 || leaving.buffer.bytes != 0 {
		t.Fatal("events are still buffered")
	}
}

func TestRejectedEventsTakeNoOffset(t *testing.T) {
	s := newScriptedSession(t, &weftv1.Topic{Partitions: 1})
	s.publish(Event{})
	invalid := s.publish(Event{})
	oversized := s.publish(Event{Data: make([]byte, 1000)})
	last := s.publish(Event{})
	batch := wantLen(t, s.frameAfter(0), 1)[0]
	s.accept(batch, 40, &weftv1.RejectedEvent{Index: 1, Error: &weftv1.Error{Code: weftv1.ErrorCode_ERROR_CODE_SCHEMA_MISMATCH}})

	_, err := resultOf(t, invalid)
	wantCode(t, err, ErrSchemaMismatch)
	_, err = resultOf(t, oversized)
	wantCode(t, err, ErrTooLarge)
	if receipt, err := resultOf(t, last); err != nil || receipt.Offset != 41 {
		t.Fatalf("got %+v, %v", receipt, err)
	}
}

func TestWindowCountsFromTheOldestUnansweredBatch(t *testing.T) {
	s := newScriptedSession(t, &weftv1.Topic{Partitions: 1, DedupWindowMs: 1000})
	for index := range 20 {
		s.publish(Event{ID: strconv.Itoa(index)})
	}
	batches := wantLen(t, s.frameAfter(0), batchWindow)
	for _, batch := range batches[1:] {
		s.accept(batch, batch.FirstSequence)
	}
	wantLen(t, s.frameAfter(time.Second), 0)
	s.accept(batches[0], 0)
	wantLen(t, s.frameAfter(0), 4)
}

func TestFinalErrorKeepsUnknownOutcomesApart(t *testing.T) {
	s := newScriptedSession(t, &weftv1.Topic{Partitions: 1})
	resent := s.publish(Event{})
	s.frameAfter(0)
	s.streamLost()
	batch := wantLen(t, s.frameAfter(0), 1)[0]
	unsent := s.publish(Event{})
	failure := s.reject(batch, weftv1.ErrorCode_ERROR_CODE_SEQUENCE_GAP, weftv1.Retry_RETRY_NEVER)
	if failure == nil {
		t.Fatal("a gap at the oldest batch must end the session")
	}
	s.fail(failure)
	_, err := resultOf(t, resent)
	wantCode(t, err, ErrOutcomeUnknown)
	_, err = resultOf(t, unsent)
	wantCode(t, err, ErrSequenceGap)
}

func TestStoresEachEventOnceAndInOrderDespiteFailures(t *testing.T) {
	for seed := range uint64(30) {
		random := rand.New(rand.NewPCG(seed, 0))
		s := newScriptedSession(t, &weftv1.Topic{Partitions: 2})
		var logs [2][]string
		var pending []*PendingReceipt
		var responses []func()
		for step := 0; step < 200 || s.buffer.unresolved > 0; step++ {
			if step > 10_000 {
				t.Fatalf("seed %d: no progress", seed)
			}
			if step < 200 {
				pending = append(pending, s.publish(Event{Key: []byte{byte(step % 5)}, Data: []byte(strconv.Itoa(step))}))
			}
			for _, batch := range s.frameAfter(15 * time.Millisecond) {
				responses = append(responses, playNode(s, random, &logs[batch.Partition], batch))
			}
			random.Shuffle(len(responses), func(i, j int) { responses[i], responses[j] = responses[j], responses[i] })
			if len(responses) > 0 && random.IntN(3) > 0 {
				responses[0]()
				responses = responses[1:]
			} else if random.IntN(20) == 0 {
				responses = nil
				s.streamLost()
			}
		}

		var next [2]uint64
		for index, event := range pending {
			receipt, err := resultOf(t, event)
			if err != nil || receipt.Offset != next[receipt.Partition] || logs[receipt.Partition][receipt.Offset] != strconv.Itoa(index) {
				t.Fatalf("seed %d, event %d: got %+v, %v", seed, index, receipt, err)
			}
			next[receipt.Partition]++
		}
		if len(logs[0])+len(logs[1]) != len(pending) || s.buffer.bytes != 0 {
			t.Fatalf("seed %d: stored %v, and %d bytes are still buffered", seed, logs, s.buffer.bytes)
		}
	}
}

// playNode applies a batch to a partition's log, with random failures, and returns the delivery of its response.
func playNode(s *scriptedSession, random *rand.Rand, log *[]string, batch *weftv1.EventBatch) func() {
	failWith := func(code weftv1.ErrorCode, retry weftv1.Retry) func() {
		return func() {
			if failure := s.reject(batch, code, retry); failure != nil {
				s.t.Fatalf("the session ended: %v", failure)
			}
		}
	}
	switch {
	case random.IntN(8) == 0:
		return failWith(weftv1.ErrorCode_ERROR_CODE_NO_OWNER, weftv1.Retry_RETRY_SAME)
	case batch.FirstSequence > uint64(len(*log)):
		return failWith(weftv1.ErrorCode_ERROR_CODE_SEQUENCE_GAP, weftv1.Retry_RETRY_NEVER)
	case batch.FirstSequence == uint64(len(*log)):
		for _, event := range batch.Events {
			*log = append(*log, string(event.Data))
		}
	}
	if random.IntN(8) == 0 {
		return failWith(weftv1.ErrorCode_ERROR_CODE_OUTCOME_UNKNOWN, weftv1.Retry_RETRY_IF_IDEMPOTENT)
	}
	return func() { s.accept(batch, batch.FirstSequence) }
}
