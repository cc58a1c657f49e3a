package weft

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

// runBatches runs a batch handler on the clock of synctest, until the test ends.
func runBatches(s *scriptedConsumer, handler BatchHandler) {
	go s.consumer.work(handlerLoop{
		next: func([]*Delivery) (context.Context, []*Delivery, error) {
			return s.consumer.nextBatch(s.t.Context(), context.Background(), *s.consumer.config.batch)
		},
		handle: handler,
	})
}

func TestBatchStartsWhenFullOrDue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithBatch(3, time.Second))
		batches := make(chan int, 8)
		runBatches(s, func(_ context.Context, batch []*Delivery) error {
			batches <- len(batch)
			return nil
		})
		startedAt := time.Now()
		for offset := range uint64(4) {
			s.deliver("", offset, 7, 1)
		}
		if size := <-batches; size != 3 || time.Since(startedAt) != 0 {
			t.Fatalf("got %d events after %v", size, time.Since(startedAt))
		}
		if size := <-batches; size != 1 || time.Since(startedAt) != time.Second {
			t.Fatalf("got %d events after %v", size, time.Since(startedAt))
		}
	})
}

func TestFailedBatchNacksWhatItHasNotSettled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithBatch(2, time.Second))
		s.deliver("a", 1, 7, 1)
		s.deliver("b", 2, 7, 1)
		runBatches(s, func(_ context.Context, batch []*Delivery) error {
			return errors.Join(batch[0].Ack(), errors.New("sold out"))
		})
		synctest.Wait()
		frames := wantLen(t, s.framesAfter(0), 2)
		if ack, nack := frames[0].GetAck(), frames[1].GetNack(); ack.Ranges[0].Last != 1 || nack.Ranges[0].First != 2 || nack.Reason != "sold out" {
			t.Fatalf("got %v", frames)
		}
	})
}

func TestRedeliveredBatchIsSplitAroundAPanic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithBatch(5, time.Second))
		for offset := range uint64(5) {
			s.deliver("", offset, 7, 2)
		}
		runBatches(s, func(_ context.Context, batch []*Delivery) error {
			if batch[0].Offset == 0 {
				panic("poison")
			}
			return nil
		})
		synctest.Wait()
		frames := wantLen(t, s.framesAfter(0), 2)
		acked := wantLen(t, frames[0].GetAck().GetRanges(), 1)[0]
		nacked := wantLen(t, frames[1].GetNack().GetRanges(), 1)[0]
		if acked.First != 1 || acked.Last != 4 || nacked.Last != 0 {
			t.Fatalf("got %v", frames)
		}
	})
}

func TestBatchIsCancelledOnlyWhenAllOfItIsStale(t *testing.T) {
	s := newScriptedConsumer(t, WithBatch(2, time.Hour))
	s.deliver("a", 1, 7, 1)
	s.deliver("b", 2, 7, 1)
	ctx, _, _ := s.consumer.nextBatch(t.Context(), context.Background(), *s.consumer.config.batch)
	s.deliver("a", 1, 7, 2)
	if ctx.Err() != nil {
		t.Fatal("one stale delivery has cancelled the batch")
	}
	s.abandon()
	wantCode(t, context.Cause(ctx), ErrStaleDelivery)
}

func TestTypedHandlerDeadLettersWhatItCannotDecode(t *testing.T) {
	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	delivery := s.start(1)
	delivery.Data = []byte(`{"Count": "three"}`)
	_ = TypedHandler(JSON[struct{ Count int }](), func(context.Context, *Delivery, struct{ Count int }) error {
		return errors.New("the handler was called")
	})(t.Context(), delivery)
	s.consumer.finish(delivery)
	if nack := wantLen(t, s.framesAfter(0), 1)[0].GetNack(); !nack.Park {
		t.Fatalf("got %v", nack)
	}
}

func TestSerializers(t *testing.T) {
	topics := Protobuf[*weftv1.Topic]()
	event, err := Encode(topics, &weftv1.Topic{Partitions: 3}, Event{NullData: true})
	if err != nil || event.ContentType != "application/protobuf" || event.NullData {
		t.Fatalf("got %+v, %v", event, err)
	}
	if topic, err := Decode(topics, event); err != nil || !proto.Equal(topic, &weftv1.Topic{Partitions: 3}) {
		t.Fatalf("got %v, %v", topic, err)
	}
	if event, _ = Encode(JSON[[]int](), []int{1}, Event{ContentType: "own"}); event.ContentType != "own" || string(event.Data) != "[1]" {
		t.Fatalf("got %+v", event)
	}
	_, err = Encode(JSON[func()](), func() {}, Event{})
	wantCode(t, err, ErrInvalidArgument)
	_, err = Decode(topics, Event{Data: []byte{0xff}})
	wantCode(t, err, ErrInvalidArgument)
}
