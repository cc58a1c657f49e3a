package weft

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func hangUntil(released chan struct{}) { <-released }

func TestHungHandlerIsNackedReportedAndReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithBatch(1, 0), WithHandlerTimeout(time.Minute))
		var logged strings.Builder
		s.consumer.client.config.logger = slog.New(slog.NewTextHandler(&logged, nil))
		started := make(chan *Delivery, 8)
		released := make(chan struct{})
		runBatches(s, func(_ context.Context, batch []*Delivery) error {
			if started <- batch[0]; batch[0].Offset == 1 {
				hangUntil(released)
			}
			return nil
		})
		s.deliver("", 1, 7, 1)
		hung := <-started
		if nack := wantLen(t, s.sleep(time.Minute), 1)[0]; nack.Release || nack.Reason != "the handler timed out after 1m0s" {
			t.Fatalf("got %v", nack)
		}
		wantCode(t, context.Cause(hung.Context()), ErrStaleDelivery)
		if !strings.Contains(logged.String(), "hangUntil") {
			t.Fatalf("logged %s", &logged)
		}

		s.sleep(cancelledHandlerGrace)
		s.deliver("", 1, 7, 2)
		s.deliver("", 2, 7, 1)
		if other := <-started; other.Offset != 2 {
			t.Fatalf("started %+v", other)
		}
		close(released)
		if again := <-started; again.Attempt != 2 {
			t.Fatalf("started %+v", again)
		}
	})
}

func TestHungHandlerBlocksOnlyItsEventAndFailsItOncePerTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithBatch(1, 0), WithConcurrency(2), WithHandlerTimeout(time.Minute))
		started := make(chan uint64, 8)
		wantStarted := func(count int) {
			t.Helper()
			synctest.Wait()
			if len(started) != count {
				t.Fatalf("%d handlers have started, want %d", len(started), count)
			}
		}
		released := make(chan struct{})
		defer close(released)
		for range 2 {
			runBatches(s, func(_ context.Context, batch []*Delivery) error {
				if started <- batch[0].Offset; batch[0].Offset == 1 {
					hangUntil(released)
				}
				return nil
			})
		}
		s.deliver("a", 1, 7, 1)
		<-started
		wantLen(t, s.sleep(time.Minute), 1)

		s.deliver("a", 2, 7, 1)
		s.sleep(cancelledHandlerGrace / 2)
		wantStarted(0)
		s.sleep(cancelledHandlerGrace / 2)
		wantStarted(1)
		<-started

		sinceFailure := cancelledHandlerGrace
		for attempt := uint32(2); attempt <= 3; attempt++ {
			s.deliver("a", 1, 7, attempt)
			if nack := wantLen(t, s.sleep(time.Minute-sinceFailure-time.Millisecond), 1)[0]; !nack.Release {
				t.Fatalf("got %v before the timeout", nack)
			}
			s.deliver("a", 1, 7, attempt)
			if nack := wantLen(t, s.sleep(time.Millisecond), 1)[0]; nack.Release || nack.Reason != "an earlier attempt is still running" {
				t.Fatalf("got %v at the timeout", nack)
			}
			sinceFailure = 0
		}
		wantStarted(0)
	})
}

func TestTooManyHungHandlersEndTheConsumer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t, WithBatch(1, 0), WithHandlerTimeout(time.Minute))
		released := make(chan struct{})
		defer close(released)
		runBatches(s, func(context.Context, []*Delivery) error {
			hangUntil(released)
			return nil
		})
		for offset := range uint64(extraHungMax + 2) {
			s.deliver("", offset, 7, 1)
			wantLen(t, s.sleep(time.Minute), 1)
			s.sleep(cancelledHandlerGrace)
		}
		wantCode(t, s.consumer.stopReason, ErrDeadline)
	})
}
