package weft

import (
	"context"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel/metric/noop"
	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

// scriptedConsumer is a consumer without a stream and with a manual clock, whose test plays the node.
type scriptedConsumer struct {
	*subscription
	t   *testing.T
	now time.Time
	// showsWindows keeps the frames that resize the window.
	showsWindows bool
}

func newScriptedConsumer(t *testing.T, options ...ConsumerOption) *scriptedConsumer {
	config, _ := newConsumerConfig("orders", "billing", options)
	client := &Client{config: &clientConfig{logger: slog.New(slog.DiscardHandler)}, metrics: newClientMetrics(noop.NewMeterProvider())}
	s := &scriptedConsumer{subscription: newConsumer(client, "billing", config).subscriptions[0], t: t, now: time.Now()}
	s.setAckDeadline(30_000)
	s.framesAfter(0)
	return s
}

func (s *scriptedConsumer) deliver(key string, offset, epoch uint64, attempt uint32) {
	event, _ := proto.Marshal(&weftv1.Event{Key: []byte(key)})
	frame := &weftv1.DeliveryFrame{Deliveries: []*weftv1.Delivery{{Offset: offset, Epoch: epoch, Dispatch: 1, Attempt: attempt, Event: event}}}
	s.handleResponse(&weftv1.SubscribeResponse{Frame: &weftv1.SubscribeResponse_Deliveries{Deliveries: frame}}, s.now)
}

// start takes the next delivery for a handler, which must have the given offset.
func (s *scriptedConsumer) start(offset uint64) *Delivery {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	delivery, err := s.consumer.next(ctx, context.Background(), true)
	if err != nil || delivery.Offset != offset {
		s.t.Fatalf("got %+v, %v; want offset %d", delivery, err, offset)
	}
	return delivery
}

func (s *scriptedConsumer) framesAfter(pause time.Duration) []*weftv1.SubscribeRequest {
	s.now = s.now.Add(pause)
	frames, _, _ := s.nextFrames(s.now)
	return slices.DeleteFunc(frames, func(frame *weftv1.SubscribeRequest) bool {
		_, isWindow := frame.Frame.(*weftv1.SubscribeRequest_Window)
		return isWindow && !s.showsWindows
	})
}

func TestMergesAcksAndResendsThemOnTheNextStream(t *testing.T) {
	s := newScriptedConsumer(t)
	var last *Delivery
	for _, offset := range []uint64{2, 1, 5} {
		s.deliver("", offset, 7, 1)
		last = s.start(offset)
		s.consumer.finish(last)
	}
	s.framesAfter(0)
	s.streamLost()
	ack := wantLen(t, s.framesAfter(0), 1)[0].GetAck()
	if !proto.Equal(wantLen(t, ack.Ranges, 2)[0], &weftv1.OffsetRange{Epoch: 7, Dispatch: 1, First: 1, Last: 2}) {
		t.Fatalf("got %v", ack)
	}

	refusal := &weftv1.AckRefusal{Range: ack.Ranges[1], Error: &weftv1.Error{Code: weftv1.ErrorCode_ERROR_CODE_STALE_EPOCH}}
	s.acks.handleAnswer(&weftv1.AckAnswer{RequestId: ack.RequestId, Refused: []*weftv1.AckRefusal{refusal}}, s.now)
	wantCode(t, last.Confirm(t.Context()), ErrStaleEpoch)
}

func TestRefusalOfALateAckDoesNotApplyToTheRedelivery(t *testing.T) {
	s := newScriptedConsumer(t)
	var deliveries []*Delivery
	for _, epoch := range []uint64{7, 8} {
		s.deliver("", 1, epoch, 1)
		delivery := s.start(1)
		s.consumer.finish(delivery)
		deliveries = append(deliveries, delivery)
	}
	ack := wantLen(t, append(s.framesAfter(0), s.framesAfter(ackLinger)...), 1)[0].GetAck()

	refusal := refusalAt(1, weftv1.ErrorCode_ERROR_CODE_STALE_EPOCH, weftv1.Retry_RETRY_NEVER)
	s.acks.handleAnswer(&weftv1.AckAnswer{RequestId: ack.RequestId, Refused: []*weftv1.AckRefusal{refusal}}, s.now)
	wantCode(t, deliveries[0].Confirm(t.Context()), ErrStaleEpoch)
	if err := deliveries[1].Confirm(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestStaleDeliveriesAreCancelledAndNotSettled(t *testing.T) {
	for name, invalidate := range map[string]func(*scriptedConsumer){
		"no stream":    func(s *scriptedConsumer) { s.abandon() },
		"new epoch":    func(s *scriptedConsumer) { s.beginEpoch(&weftv1.EpochFrame{Epoch: 8}) },
		"new dispatch": func(s *scriptedConsumer) { s.advance(0, generation{epoch: 7, dispatch: 2}) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newScriptedConsumer(t)
			s.deliver("a", 1, 7, 1)
			s.deliver("b", 2, 7, 1)
			running := s.start(1)
			invalidate(s)
			wantCode(t, context.Cause(running.Context()), ErrStaleDelivery)
			wantCode(t, running.Ack(), ErrStaleDelivery)
			wantLen(t, s.consumer.waiting, 0)
			wantLen(t, s.framesAfter(time.Minute), 0)
		})
	}
}

func TestKeyWaitsForItsCancelledHandler(t *testing.T) {
	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	cancelled := s.start(1)
	s.deliver("a", 1, 7, 2)
	s.deliver("b", 2, 7, 1)
	s.start(2)
	if blocked := s.consumer.takeWaiting(); blocked != nil {
		t.Fatalf("started %+v", blocked)
	}
	s.consumer.finish(cancelled)
	if again := s.start(1); again.Attempt != 2 {
		t.Fatalf("got attempt %d", again.Attempt)
	}
}

func TestExtendsWaitingAndRunningDeliveries(t *testing.T) {
	s := newScriptedConsumer(t)
	s.setAckDeadline(1500)
	s.framesAfter(0)
	s.deliver("a", 1, 7, 1)
	s.deliver("b", 2, 7, 1)
	s.start(1)
	wantLen(t, s.framesAfter(400*time.Millisecond), 0)
	if extended := wantLen(t, s.framesAfter(100*time.Millisecond), 1)[0].GetExtend().Ranges[0]; extended.First != 1 || extended.Last != 2 {
		t.Fatalf("got %v", extended)
	}
	s.setAckDeadline(300)
	wantLen(t, s.framesAfter(0), 1)
	wantLen(t, s.framesAfter(100*time.Millisecond), 1)
}

func TestLeavingConfirmsAcksAndReleasesWaitingDeliveries(t *testing.T) {
	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	s.deliver("b", 2, 7, 1)
	s.consumer.finish(s.start(1))
	s.leave()
	frames := wantLen(t, s.framesAfter(0), 2)
	wantRelease(t, frames[1], 2)
	s.acks.handleAnswer(&weftv1.AckAnswer{RequestId: frames[0].GetAck().RequestId}, s.now)
	if _, _, last := s.nextFrames(s.now); !last {
		t.Fatal("the stream stays open")
	}
}

func wantRelease(t *testing.T, frame *weftv1.SubscribeRequest, offset uint64) {
	t.Helper()
	if nack := frame.GetNack(); !nack.GetRelease() || nack.Ranges[0].First != offset {
		t.Fatalf("got %v; want the release of offset %d", frame, offset)
	}
}

// sleep advances the clock of synctest and the script's clock, and returns the nacks that are due.
func (s *scriptedConsumer) sleep(pause time.Duration) (nacks []*weftv1.NackFrame) {
	time.Sleep(pause)
	s.consumer.replaceHung(time.Now())
	synctest.Wait()
	s.consumer.failHungRedeliveries(time.Now())
	s.consumer.timeOut(time.Now())
	for _, frame := range s.framesAfter(pause) {
		if nack := frame.GetNack(); nack != nil {
			nacks = append(nacks, nack)
		}
	}
	return nacks
}

func TestWaitingDoesNotCountTowardsTheTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithHandlerTimeout(250*time.Millisecond))
		for offset := range uint64(5) {
			s.deliver("", offset, 7, 1)
		}
		for offset := range uint64(4) {
			running := s.start(offset)
			wantLen(t, s.sleep(200*time.Millisecond), 0)
			if err := running.Ack(); err != nil {
				t.Fatal(err)
			}
		}
		if nack := wantLen(t, s.sleep(waitMax), 1)[0]; !nack.Release || nack.Ranges[0].First != 4 {
			t.Fatalf("got %v", nack)
		}
	})
}

func TestPauseReleasesWaitingDeliveriesAndKeepsTheRunningOne(t *testing.T) {
	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	s.deliver("b", 2, 7, 1)
	running := s.start(1)
	s.consumer.Pause()
	if started := s.consumer.takeWaiting(); started != nil {
		t.Fatalf("started %+v", started)
	}
	wantRelease(t, wantLen(t, s.framesAfter(0), 1)[0], 2)

	s.consumer.finish(running)
	ack := wantLen(t, s.framesAfter(0), 1)[0].GetAck()
	s.acks.handleAnswer(&weftv1.AckAnswer{RequestId: ack.RequestId}, s.now)
	if _, _, last := s.nextFrames(s.now); !last {
		t.Fatal("the stream stays open")
	}
	s.consumer.Resume()
	s.deliver("b", 2, 7, 1)
	wantLen(t, s.consumer.waiting, 0)
}
