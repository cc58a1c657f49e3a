package weft

import (
	"errors"
	"testing"
	"time"

	"weft.local/weft/weftv1"
)

// ackWithOutputs acks count new deliveries, each with an output of the given size.
func (s *scriptedConsumer) ackWithOutputs(count uint64, size int) (deliveries []*Delivery) {
	for offset := range count {
		s.deliver("", offset, 7, 1)
		delivery := s.start(offset)
		wantCode(s.t, delivery.AckAndPublish(make([]Output, ackOutputsMax+1)...), ErrTooLarge)
		wantCode(s.t, delivery.AckAndPublish(Output{Topic: "\xff"}), ErrInvalidArgument)
		if err := delivery.AckAndPublish(Output{Topic: "invoices", Event: Event{Data: make([]byte, size)}}); err != nil {
			s.t.Fatal(err)
		}
		s.consumer.finish(delivery)
		deliveries = append(deliveries, delivery)
	}
	return deliveries
}

func (s *scriptedConsumer) respond(frame *weftv1.SubscribeRequest, refused ...*weftv1.AckRefusal) {
	answer := &weftv1.AckAnswer{RequestId: frame.GetAckPublish().GetRequestId(), Refused: refused}
	s.handleResponse(&weftv1.SubscribeResponse{Frame: &weftv1.SubscribeResponse_Ack{Ack: answer}}, s.now)
}

func refusalAt(offset uint64, code weftv1.ErrorCode, retry weftv1.Retry) *weftv1.AckRefusal {
	span := &weftv1.OffsetRange{Epoch: 7, First: offset, Last: offset}
	return &weftv1.AckRefusal{Range: span, Error: &weftv1.Error{Code: code, Retry: retry}}
}

func TestRetriesTransientRefusalsAndNacksRejectedOutputs(t *testing.T) {
	s := newScriptedConsumer(t)
	deliveries := s.ackWithOutputs(4, 1)
	s.leave()
	s.respond(wantLen(t, s.framesAfter(0), 1)[0],
		refusalAt(1, weftv1.ErrorCode_ERROR_CODE_OVERLOADED, weftv1.Retry_RETRY_SAME),
		refusalAt(2, weftv1.ErrorCode_ERROR_CODE_UNKNOWN_TOPIC, weftv1.Retry_RETRY_NEVER),
		refusalAt(3, weftv1.ErrorCode_ERROR_CODE_STALE_EPOCH, weftv1.Retry_RETRY_NEVER))
	if nack := wantLen(t, s.framesAfter(0), 1)[0].GetNack(); wantLen(t, nack.GetRanges(), 1)[0].First != 2 || s.isHalfClosed {
		t.Fatalf("got %v, half-closed: %v", nack, s.isHalfClosed)
	}
	retry := wantLen(t, s.framesAfter(time.Second), 1)[0]
	wantLen(t, wantLen(t, retry.GetAckPublish().GetAcks(), 1)[0].Outputs, 1)
	s.respond(retry)

	for _, delivery := range deliveries[:2] {
		if err := delivery.Confirm(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	wantCode(t, deliveries[2].Confirm(t.Context()), ErrUnknownTopic)
	wantCode(t, deliveries[3].Confirm(t.Context()), ErrStaleEpoch)
}

func TestRefusalOfOutputsAfterALostStreamIsAnUnknownOutcome(t *testing.T) {
	s := newScriptedConsumer(t)
	delivery := s.ackWithOutputs(1, 1)[0]
	s.framesAfter(0)
	s.streamLost()
	s.respond(wantLen(t, s.framesAfter(0), 1)[0], refusalAt(0, weftv1.ErrorCode_ERROR_CODE_FAILED_PRECONDITION, weftv1.Retry_RETRY_NEVER))
	wantCode(t, delivery.Confirm(t.Context()), ErrOutcomeUnknown)
	wantLen(t, s.framesAfter(0), 0)
}

func TestASettledDeliveryRejectsOutputsAndResults(t *testing.T) {
	for _, settle := range []func(*Delivery) error{(*Delivery).Ack, func(d *Delivery) error { return d.Park("late") }} {
		s := newScriptedConsumer(t)
		s.deliver("", 1, 7, 1)
		fake, _ := NewFakeDelivery(Event{})
		for _, delivery := range []*Delivery{s.start(1), fake} {
			if err := errors.Join(settle(delivery), delivery.Ack()); err != nil {
				t.Fatal(err)
			}
			wantCode(t, delivery.AckAndPublish(Output{Topic: "invoices"}), ErrInvalidArgument)
			wantCode(t, delivery.AckWithResult([]byte("billed")), ErrInvalidArgument)
		}
	}
}

func TestLimitsFramesOfOutputs(t *testing.T) {
	s := newScriptedConsumer(t)
	s.ackWithOutputs(10, 400<<10)
	s.respond(wantLen(t, s.framesAfter(0), outputFramesInFlightMax)[0])
	wantLen(t, wantLen(t, s.framesAfter(0), 1)[0].GetAckPublish().GetAcks(), 2)
}

func TestAcksOfTwoDeliveriesOfOneEventHaveSeparateOutcomes(t *testing.T) {
	s := newScriptedConsumer(t)
	late := s.ackWithOutputs(1, 1)[0]
	redelivered := s.ackWithOutputs(1, 1)[0]
	frames := wantLen(t, s.framesAfter(0), 2)
	s.respond(frames[0])
	s.respond(frames[1], refusalAt(0, weftv1.ErrorCode_ERROR_CODE_FAILED_PRECONDITION, weftv1.Retry_RETRY_NEVER))
	if err := late.Confirm(t.Context()); err != nil {
		t.Fatal(err)
	}
	wantCode(t, redelivered.Confirm(t.Context()), ErrFailedPrecondition)
}
