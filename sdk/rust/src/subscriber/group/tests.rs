//! Tests of a consumer's state.

use weft_proto::v1::{self, AckFrame, AckRefusal};

use super::*;
use crate::error::{ErrorCode, Retry};

/// Returns a consumer with a window that has received offsets 7 to 9, and has started the first.
fn consumer(now: Instant) -> (ConsumerState, LeaseId) {
    let mut state = ConsumerState::new(CREDIT, Duration::MAX);
    state.prepare(&mut SubscribeOpen::default());
    state.deliver([7, 8, 9].map(delivery).into(), now);
    let (lease, _) = state.take(now).expect("a delivery");
    (state, lease)
}

fn delivery(offset: u64) -> Delivery {
    Delivery { epoch: 1, dispatch: 1, offset, attempt: 1, ..Delivery::default() }
}

fn range(first: u64, last: u64) -> OffsetRange {
    OffsetRange { partition: 0, epoch: 1, dispatch: 1, first, last }
}

fn release(first: u64, last: u64) -> Frame {
    Frame::Nack(NackFrame { ranges: vec![range(first, last)], release: true, ..NackFrame::default() })
}

#[test]
fn a_redelivery_replaces_the_waiting_delivery() {
    let now = Instant::now();
    let mut state = ConsumerState::new(CREDIT, Duration::MAX);
    state.deliver(vec![delivery(7), Delivery { attempt: 2, ..delivery(7) }], now);
    assert_eq!(state.take(now).map(|(_, delivery)| delivery.attempt), Some(2));
    assert!(state.take(now).is_none());
}

#[test]
fn a_paused_consumer_releases_waiting_deliveries_and_gets_no_more() {
    let now = Instant::now();
    let (mut state, _) = consumer(now);
    state.is_group_paused = true;
    state.tick(now, false);
    assert_eq!(state.frames(), [Frame::Window(0), release(8, 9)]);
}

#[test]
fn a_delivery_waits_for_a_second_unless_a_batch_is_filling() {
    let now = Instant::now();
    let (mut state, _) = consumer(now);
    state.prefetch.ahead = 5;
    state.filling_until = Some(now + WAIT_MAX);
    state.tick(now + WAIT_MAX, false);
    assert_eq!(state.frames(), [Frame::Window(6)]);
    state.tick(now + 2 * WAIT_MAX, false);
    assert_eq!(state.frames(), [Frame::Window(1), release(8, 9)]);
}

#[test]
fn a_kept_delivery_stays_valid_until_a_seek() {
    let now = Instant::now();
    let (mut state, lease) = consumer(now);
    state.epoch(&EpochFrame { partition: 0, epoch: 2, dispatch: 4, kept: vec![range(7, 8)] });
    state.deliver(vec![Delivery { epoch: 2, dispatch: 4, ..delivery(10) }], now);
    assert!(state.leases.holds(lease));
    assert_eq!(state.waiting(), 2);
    state.deliver(vec![Delivery { epoch: 2, dispatch: 5, ..delivery(0) }], now);
    assert!(!state.leases.holds(lease));
}

#[test]
fn the_next_stream_claims_started_deliveries_and_nacks_only_kept_ones() {
    for is_kept in [true, false] {
        let now = Instant::now();
        let (mut state, running) = consumer(now);
        let (failed, _) = state.take(now).expect("a delivery");
        state.disconnect();
        state.settle(failed, Some(NackKind::Park { reason: String::new() }));
        let mut open = SubscribeOpen::default();
        state.prepare(&mut open);
        assert_eq!(open.claims.expect("claims").ranges, [range(7, 8)]);
        assert_eq!(state.frames(), []);

        let kept = Vec::from_iter(is_kept.then_some(range(7, 8)));
        state.epoch(&EpochFrame { partition: 0, epoch: 1, dispatch: 1, kept });
        assert_eq!(state.leases.holds(running), is_kept);
        assert_eq!(state.frames().iter().any(|frame| matches!(frame, Frame::Nack(_))), is_kept);
    }
}

#[test]
fn a_kept_delivery_that_the_application_has_dropped_is_nacked() {
    let now = Instant::now();
    let (mut state, lease) = consumer(now);
    state.leases.advance(lease, Phase::Abandoned, now);
    state.epoch(&EpochFrame { partition: 0, epoch: 2, dispatch: 1, kept: vec![range(7, 9)] });
    let frames = state.frames();
    let Some(Frame::Nack(nack)) = frames.last() else { panic!("{frames:?}") };
    assert_eq!((&nack.ranges[..], nack.release), (&[range(7, 7)][..], false));
}

#[test]
fn dropped_deliveries_make_room_when_the_application_waits_for_a_full_window() {
    let now = Instant::now();
    let mut state = ConsumerState::new(2, Duration::MAX);
    state.prepare(&mut SubscribeOpen::default());
    state.deliver([7, 8].map(delivery).into(), now);
    let [(dropped, _), _held] = [(); 2].map(|()| state.take(now).expect("a delivery"));
    state.leases.advance(dropped, Phase::Abandoned, now);
    state.tick(now, false);
    assert!(!state.frames().iter().any(|frame| matches!(frame, Frame::Nack(_))), "a close would redeliver it sooner");

    state.prefetch.wanted = 1;
    assert!(state.is_starved());
    state.tick(now, false);
    let frames = state.frames();
    let Some(Frame::Nack(nack)) = frames.last() else { panic!("{frames:?}") };
    assert_eq!((&nack.ranges[..], nack.delay_ms, nack.release), (&[range(7, 7)][..], 30_000, false));
    assert_eq!((state.leases.len(), state.window()), (1, 2));
}

#[test]
fn closing_nacks_what_the_application_has_started() {
    let now = Instant::now();
    let (mut state, lease) = consumer(now);
    state.leases.advance(lease, Phase::Abandoned, now);
    state.close();
    state.tick(now, false);
    let frames = state.frames();
    let [Frame::Window(0), Frame::Nack(nack), released] = &frames[..] else { panic!("{frames:?}") };
    assert_eq!((&nack.ranges[..], nack.release, released), (&[range(7, 7)][..], false, &release(8, 9)));
}

#[test]
fn an_ack_with_a_result_has_a_frame_of_its_own() {
    let mut state = ConsumerState::new(CREDIT, Duration::ZERO);
    for (offset, result) in [(1, ""), (2, ""), (3, "three"), (4, "")] {
        state.ack(DeliveryId { partition: 0, epoch: 1, dispatch: 1, offset }, result.into(), None);
    }
    let summary = |frame: Frame| match frame {
        Frame::Ack(ack) => (ack.ranges[0].first, ack.ranges[0].last, ack.result),
        other => panic!("an ack, not {other:?}"),
    };
    let summary: Vec<_> = state.frames().into_iter().map(summary).collect();
    assert_eq!(summary, [(1, 2, "".into()), (3, 3, "three".into()), (4, 4, "".into())]);
}

#[test]
fn acks_with_results_do_not_wait_for_each_other() {
    let mut state = ConsumerState::new(CREDIT, Duration::ZERO);
    for offset in 0..20 {
        state.ack(DeliveryId { partition: 0, epoch: 1, dispatch: 1, offset }, "done".into(), None);
    }
    assert_eq!(state.frames().len(), 20);
}

#[test]
fn acks_identify_their_dispatch() {
    let mut state = ConsumerState::new(CREDIT, Duration::ZERO);
    // A seek happened between the two deliveries, so the ack of the first is rejected.
    let mut confirmed = [1, 2].map(|dispatch| {
        let (confirm, confirmed) = oneshot::channel();
        state.ack(DeliveryId { partition: 0, epoch: 1, dispatch, offset: 7 }, Bytes::new(), Some(confirm));
        confirmed
    });
    let frames = state.frames();
    let [Frame::Ack(AckFrame { request_id, ranges, .. })] = &frames[..] else { panic!("one ack, not {frames:?}") };
    assert_eq!(ranges.iter().map(|range| range.dispatch).collect::<Vec<_>>(), [1, 2]);
    let error =
        v1::Error { code: ErrorCode::FailedPrecondition.into(), retry: Retry::Never.into(), ..v1::Error::default() };
    let refused = vec![AckRefusal { range: Some(ranges[0]), error: Some(error) }];
    assert!(!state.handle_ack_answer(AckAnswer { request_id: *request_id, refused }));
    assert_eq!(
        confirmed.each_mut().map(|confirmed| confirmed.try_recv().expect("a confirmation").is_ok()),
        [false, true]
    );
}

#[test]
fn an_ack_sent_again_that_is_refused_may_be_committed() {
    let refusal = || AckRefusal {
        range: None,
        error: Some(v1::Error {
            code: ErrorCode::FailedPrecondition.into(),
            retry: Retry::Never.into(),
            ..v1::Error::default()
        }),
    };
    let sent = |state: &mut ConsumerState| match state.frames().as_slice() {
        [Frame::Ack(ack)] => ack.request_id,
        other => panic!("one ack frame, not {other:?}"),
    };
    for (again, code) in [(false, ErrorCode::FailedPrecondition), (true, ErrorCode::OutcomeUnknown)] {
        let mut state = ConsumerState::new(CREDIT, Duration::ZERO);
        let (confirm, mut confirmed) = oneshot::channel();
        state.ack(DeliveryId { partition: 0, epoch: 1, dispatch: 1, offset: 7 }, Bytes::new(), Some(confirm));
        let mut request_id = sent(&mut state);
        if again {
            // The connection is lost before the answer.
            state.disconnect();
            request_id = sent(&mut state);
        }
        assert!(!state.handle_ack_answer(AckAnswer { request_id, refused: vec![refusal()] }));
        let confirmed = confirmed.try_recv().expect("a confirmation");
        assert_eq!(confirmed.expect_err("refused").code(), code);
        assert!(!state.has_acks());
    }
}
