package weft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

// newWorker returns a scripted consumer with one handler.
func newWorker(t *testing.T) *scriptedConsumer {
	s := newScriptedConsumer(t)
	s.consumer.batchSize = 1
	s.showsWindows = true
	s.window = 1
	return s
}

func TestPrefetchesAbout100MsOfWork(t *testing.T) {
	for elapsed, want := range map[time.Duration][2]int{time.Microsecond: {256, 256}, 10 * time.Millisecond: {5, 10}, time.Second: {0, 0}} {
		p := prefetch{limit: 256}
		for range 1000 {
			p.finished(1, elapsed, 1)
		}
		if p.ahead < want[0] || p.ahead > want[1] {
			t.Errorf("with jobs of %v, got %d; want %v", elapsed, p.ahead, want)
		}
	}
}

func TestTopicWhoseDeliveriesWereReleasedIsAskedFirst(t *testing.T) {
	p := prefetch{limit: 256, preferred: map[string]bool{}}
	p.overdue("slow", 0)
	now := time.Now()
	if got := [3]int{p.spare("fast", 1, now), p.spare("slow", 1, now), p.spare("fast", 1, now.Add(topicTurn))}; got != [3]int{0, 1, 1} {
		t.Fatalf("got %v", got)
	}
}

func TestSlowJobShrinksTheWindowAndReleasesWhatWaitsBehindIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newWorker(t)
		s.deliver("a", 1, 7, 1)
		s.consumer.finish(s.start(1))
		if window := wantLen(t, s.framesAfter(0), 2)[0].GetWindow(); window != 2 {
			t.Fatalf("after a fast job, the window is %d", window)
		}
		s.deliver("b", 2, 7, 1)
		s.deliver("c", 3, 7, 1)
		s.start(2)
		wantLen(t, s.framesAfter(waitMax-time.Millisecond), 0)
		frames := wantLen(t, s.framesAfter(time.Millisecond), 2)
		if nack := frames[1].GetNack(); frames[0].GetWindow() != 1 || !nack.Release || nack.Ranges[0].First != 3 {
			t.Fatalf("got %v", frames)
		}
	})
}

func TestPausedGroupStartsNoWaitingDelivery(t *testing.T) {
	s := newWorker(t)
	s.deliver("a", 1, 7, 1)
	group := &weftv1.Group{AckDeadlineMs: 30_000, Settings: &weftv1.GroupSettings{Paused: new(true)}}
	s.handleResponse(&weftv1.SubscribeResponse{Frame: &weftv1.SubscribeResponse_Settings{Settings: &weftv1.SubscribeSettings{Group: group}}}, s.now)
	s.deliver("b", 2, 7, 1)
	wantLen(t, s.consumer.waiting, 0)
	frames := wantLen(t, s.framesAfter(0), 2)
	if nack := frames[1].GetNack(); s.window != 0 || !nack.Release || nack.Ranges[0].Last != 2 {
		t.Fatalf("got %v", frames)
	}
}

func TestLeavingNacksWhatTheApplicationStarted(t *testing.T) {
	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	s.deliver("b", 2, 7, 1)
	s.start(1)
	s.leave()
	frames := wantLen(t, s.framesAfter(0), 2)
	if nack := frames[0].GetNack(); nack.Release || nack.Reason != closedReason || nack.Ranges[0].Last != 1 || !frames[1].GetNack().Release {
		t.Fatalf("got %v", frames)
	}
}

func TestRunningDeliveryIsClaimedAndAckedInItsOwnEpoch(t *testing.T) {
	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	s.deliver("b", 2, 7, 1)
	running := s.start(1)
	s.streamLost()
	claimed := wantLen(t, s.claims().Ranges, 1)
	s.beginEpoch(&weftv1.EpochFrame{Epoch: 8, Dispatch: 1, Kept: claimed})
	s.deliver("b", 2, 8, 1)
	if err := running.Ack(); err != nil {
		t.Fatal(err)
	}
	ack := wantLen(t, append(s.framesAfter(0), s.framesAfter(ackLinger)...), 1)[0].GetAck()
	if !proto.Equal(ack.Ranges[0], &weftv1.OffsetRange{Epoch: 7, Dispatch: 1, First: 1, Last: 1}) {
		t.Fatalf("got %v", ack)
	}
}

func TestNackOfAClaimedDeliveryIsSentOnlyIfItWasKept(t *testing.T) {
	for kept := range 2 {
		s := newScriptedConsumer(t)
		s.deliver("a", 1, 7, 1)
		failed := s.start(1)
		s.streamLost()
		if err := failed.Nack(0, ""); err != nil {
			t.Fatal(err)
		}
		wantLen(t, s.framesAfter(0), 0)
		s.beginEpoch(&weftv1.EpochFrame{Epoch: 7, Dispatch: 1, Kept: s.claims().Ranges[:kept]})
		wantLen(t, s.framesAfter(0), kept)
	}
}

func TestDeliveriesBecomeStaleWithoutAStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScriptedConsumer(t)
		s.deliver("a", 1, 7, 1)
		running := s.start(1)
		s.streamLost()
		lostAt := time.Now()
		<-running.Context().Done()
		if waited := time.Since(lostAt); waited != claimTimeout {
			t.Fatalf("cancelled after %v", waited)
		}
	})
}

func TestReasonHasTheErrorsTypeOrThePanicsLocation(t *testing.T) {
	wrapped := fmt.Errorf("charging: %w", &fs.PathError{Op: "open", Path: "card", Err: fs.ErrNotExist})
	if reason := describeFailure(wrapped); reason != "fs.PathError: charging: open card: file does not exist" {
		t.Errorf("got %q", reason)
	}

	s := newScriptedConsumer(t)
	s.deliver("a", 1, 7, 1)
	failure := s.consumer.callAgain(t.Context(), func(_ context.Context, batch []*Delivery) error { return batch[1].Ack() }, []*Delivery{s.start(1)})
	if !regexp.MustCompile(`index out of range .* \(jobs_test.go:\d+ in weft.TestReason.*\)$`).MatchString(failure.Error()) {
		t.Errorf("got %q", failure)
	}
}

func TestFakeDeliveryRecordsItsFirstSettlement(t *testing.T) {
	order, settled := NewFakeDelivery(Event{Data: []byte("one espresso")})
	if err := errors.Join(order.AckAndPublish(Output{Topic: "invoices", Event: order.Event}), order.Park("late")); err != nil {
		t.Fatal(err)
	}
	if !settled.Acked || settled.Parked || string(wantLen(t, settled.Outputs, 1)[0].Event.Data) != "one espresso" {
		t.Errorf("got %+v", settled)
	}

	order, settled = NewFakeDelivery(Event{})
	if err := order.Nack(time.Second, "sold out"); err != nil || !settled.Nacked || settled.Delay != time.Second || settled.Reason != "sold out" {
		t.Errorf("got %+v, %v", settled, err)
	}

	order, settled = NewFakeDelivery(Event{})
	if err := errors.Join(order.Postpone(time.Minute), order.Ack()); err != nil || !settled.Postponed || settled.Nacked || settled.Delay != time.Minute {
		t.Errorf("got %+v, %v", settled, err)
	}
}

func TestDelayIsKeptUpTo49DaysAndRejectedAbove(t *testing.T) {
	const longest = (1<<32 - 1) * time.Millisecond
	nack := func(d *Delivery, delay time.Duration) error { return d.Nack(delay, "") }
	for _, settle := range []func(*Delivery, time.Duration) error{nack, (*Delivery).Postpone} {
		job, settled := NewFakeDelivery(Event{})
		wantCode(t, settle(job, longest+time.Nanosecond), ErrInvalidArgument)
		if !settled.Nacked || settled.Delay != 0 {
			t.Errorf("got %+v", settled)
		}
		job, settled = NewFakeDelivery(Event{})
		if err := settle(job, longest); err != nil || settled.Delay != longest {
			t.Errorf("got %+v, %v", settled, err)
		}
	}
}

func TestDeletionWithoutACallbackIsDeadLetteredEvenIfEmptyDataDecodes(t *testing.T) {
	deletion, settled := NewFakeDelivery(Event{Key: []byte("tea"), Type: tombstoneType})
	handler := TypedHandler(Protobuf[*weftv1.Topic](), func(context.Context, *Delivery, *weftv1.Topic) error { return nil })
	if err := handler(t.Context(), deletion); err != nil || !settled.Parked || !strings.Contains(settled.Reason, "RouteDeletions") {
		t.Errorf("got %+v, %v", settled, err)
	}
}

func TestWarnsOfHandlersThatClosingCancels(t *testing.T) {
	s := newWorker(t)
	var logged strings.Builder
	s.consumer.client.config.logger = slog.New(slog.NewTextHandler(&logged, nil))
	s.deliver("a", 1, 7, 1)
	s.start(1)
	s.consumer.cancel = func() {}
	expired, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	if err := s.consumer.shutDown(expired); err != nil || !strings.Contains(logged.String(), "raise WithCloseTimeout") {
		t.Fatalf("got %v, and the log %q", err, logged.String())
	}
}

func TestOnlyAnExplicitCloseTimeoutCancelsAJobWhenTheContextEnds(t *testing.T) {
	for _, isExplicit := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newWorker(t)
			config := s.consumer.client.config
			config.closeTimeout, config.hasCloseTimeout = 10*time.Second, isExplicit
			s.consumer.ctx, s.consumer.cancel = context.WithCancel(t.Context())
			s.deliver("a", 1, 7, 1)
			ctx, stop := context.WithCancel(t.Context())
			isCancelled := false
			_ = s.consumer.Handle(ctx, func(job context.Context, _ *Delivery) error {
				stop()
				select {
				case <-job.Done():
					isCancelled = true
				case <-time.After(time.Minute):
				}
				return nil
			})
			if isCancelled != isExplicit {
				t.Errorf("with an explicit timeout %t, the job was cancelled: %t", isExplicit, isCancelled)
			}
		})
	}
}
