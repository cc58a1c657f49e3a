//! Step-by-step tests of the window.

use std::time::Duration;

use weft_batch::{Limits, Packer, Producer};
use weft_cluster_base::errors::{error, not_owner, outcome_unknown};
use weft_cluster_base::ids::Epoch;
use weft_cluster_base::testing;
use weft_proto::v1::{ErrorCode, Event, Retry};

use super::*;

const MS: fn(u64) -> Duration = Duration::from_millis;

/// A batch of one event, the n-th of its producer if it has one.
pub(super) fn packed(sequence: Option<u64>) -> Bytes {
    let producer = sequence.map(|first_sequence| Producer { id: 5, epoch: 1, first_sequence });
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event::default(), 1).expect("an empty event fits");
    packer.finish(None, producer).expect("one event")
}

/// Each node owns the partition once, in the order of their ids.
fn owner(node: u64) -> Owner {
    Owner { node: NodeId(node), epoch: Epoch(node) }
}

struct Bench {
    window: Window<u32>,
    now: Instant,
}

type Outcome = Result<Receipt, Error>;

impl Bench {
    fn new(batches: u32, idempotent: bool) -> Bench {
        let mut bench = Bench { window: Window::default(), now: testing::origin() };
        (0..batches).for_each(|tag| bench.publish(tag, idempotent));
        bench
    }

    /// Publishes a batch. If it is idempotent, its tag is its sequence number.
    fn publish(&mut self, tag: u32, idempotent: bool) {
        let packed = packed(idempotent.then_some(u64::from(tag)));
        let batch = Batch { packed, span: None, ack: Ack::Committed, deadline: self.now + MS(10_000), tag };
        assert!(self.input(Input::Publish(batch)).is_empty());
    }

    fn input(&mut self, input: Input<u32>) -> Vec<Effect<u32>> {
        let mut effects = Vec::new();
        self.window.handle(self.now, input, &mut effects);
        effects
    }

    /// Sends every sendable batch to `node`, which the view shows as leader. Returns the attempts.
    fn send(&mut self, node: u64) -> Vec<u64> {
        let effects = self.input(Input::Tick);
        let attempt = |effect| match effect {
            Effect::Send { attempt, .. } => attempt,
            Effect::Respond(tag, outcome) => panic!("{tag} is answered with {outcome:?}"),
        };
        let attempts: Vec<u64> = effects.into_iter().map(attempt).collect();
        attempts.iter().for_each(|attempt| self.window.sent(*attempt, Some(NodeId(node)), Some(owner(node))));
        attempts
    }

    /// Ends an attempt. Returns the last batch result that this produces, if any.
    fn end(&mut self, attempt: u64, outcome: Outcome) -> Option<(u32, Outcome)> {
        answers(self.input(Input::Ended { attempt, outcome, roll: 0.5 })).pop()
    }

    /// Like `end`, but returns only the error code.
    fn code(&mut self, attempt: u64, outcome: Outcome) -> Option<(u32, ErrorCode)> {
        self.end(attempt, outcome).map(|(tag, outcome)| (tag, outcome.expect_err("no receipt").code()))
    }
}

fn answers(effects: Vec<Effect<u32>>) -> Vec<(u32, Outcome)> {
    let answer = |effect| match effect {
        Effect::Respond(tag, outcome) => (tag, outcome),
        Effect::Send { attempt, .. } => panic!("attempt {attempt} is sent"),
    };
    effects.into_iter().map(answer).collect()
}

fn stored(tag: u32) -> Option<(u32, Outcome)> {
    Some((tag, ok()))
}

fn ok() -> Outcome {
    Ok(Receipt::default())
}

fn gap() -> Outcome {
    Err(error(ErrorCode::SequenceGap, "gap"))
}

#[test]
fn batches_are_sent_in_order_and_a_bounded_number() {
    let mut bench = Bench::new(20, true);
    assert_eq!(bench.send(1), (0..16).collect::<Vec<_>>());
    assert_eq!(bench.end(3, ok()), stored(3));
    assert_eq!(bench.send(1), [], "17 batches from the first on: the shard would forget it");
    assert_eq!(bench.end(0, ok()), stored(0));
    assert_eq!(bench.send(1), [16]);
    assert_eq!(bench.window.len(), 18);
}

#[test]
fn retries_a_rejected_batch_and_its_successors_in_order() {
    let mut bench = Bench::new(4, true);
    bench.send(1);
    assert_eq!(bench.end(0, ok()), stored(0));
    assert_eq!(bench.end(1, Err(not_owner(Some(NodeId(2)), "elsewhere"))), None);
    assert_eq!(bench.end(2, gap()), None, "the rejected batch caused the gap");
    bench.now += MS(1_000);
    assert_eq!(bench.send(2), [], "one is still in flight");
    assert_eq!(bench.end(3, gap()), None);
    assert!(bench.window.next_deadline().is_some_and(|at| at <= bench.now));
    // Attempts 4, 5 and 6 are batches 1, 2 and 3.
    assert_eq!(bench.send(2), [4, 5, 6]);
    // They arrive out of order. A gap error is retried, unless no earlier batch was pending when the batch was sent.
    assert_eq!(bench.end(6, gap()), None);
    assert_eq!(bench.end(4, ok()), stored(1));
    assert_eq!(bench.end(5, ok()), stored(2));
    bench.now += MS(1_000);
    assert_eq!(bench.send(2), [7]);
    assert_eq!(bench.code(7, gap()), Some((3, ErrorCode::SequenceGap)));
}

#[test]
fn a_rejection_redirects_to_the_named_owner() {
    let mut bench = Bench::new(1, true);
    bench.send(1);
    assert_eq!(bench.end(0, Err(not_owner(Some(NodeId(2)), "elsewhere"))), None);
    bench.now += MS(1_000);
    let effects = bench.input(Input::Tick);
    let expected = Some(Redirect { view_owner: Some(owner(1)), to: NodeId(2) });
    assert!(matches!(effects[..], [Effect::Send { redirect, .. }] if redirect == expected), "{effects:?}");
}

#[test]
fn an_unknown_outcome_is_tried_again_only_if_it_cannot_be_stored_twice() {
    let lost = || Err(outcome_unknown("lost"));
    let mut bench = Bench::new(1, false);
    bench.send(1);
    assert_eq!(bench.code(0, lost()), Some((0, ErrorCode::OutcomeUnknown)));
    let mut bench = Bench::new(1, true);
    bench.send(1);
    assert_eq!(bench.end(0, lost()), None);
    bench.now += MS(11_000);
    let answers = answers(bench.input(Input::Tick));
    assert_eq!(answers.len(), 1);
    let error = answers[0].1.clone().expect_err("its deadline has passed");
    assert_eq!((error.code(), error.retry()), (ErrorCode::OutcomeUnknown, Retry::IfIdempotent));
}

#[test]
fn a_batch_that_was_never_stored_fails_as_retryable() {
    let mut bench = Bench::new(1, true);
    bench.send(1);
    assert_eq!(bench.end(0, Err(not_owner(None, "elsewhere"))), None);
    bench.now += MS(11_000);
    let error = answers(bench.input(Input::Tick)).remove(0).1.expect_err("its deadline has passed");
    assert_eq!((error.code(), error.retry()), (ErrorCode::NotOwner, Retry::Same));
}

#[test]
fn resends_pending_batches_to_a_new_owner() {
    let mut bench = Bench::new(2, true);
    bench.send(1);
    bench.input(Input::View(owner(1)));
    assert_eq!(bench.send(1), [], "nothing has changed");
    bench.input(Input::View(owner(2)));
    assert_eq!(bench.send(2), [2, 3]);
    assert_eq!(bench.end(0, ok()), None, "the old owner's answer comes too late");
    assert_eq!(bench.end(2, ok()), stored(0));
    // Without a producer it could be stored twice: wait for the old owner.
    let mut bench = Bench::new(1, false);
    bench.send(1);
    bench.input(Input::View(owner(2)));
    assert_eq!(bench.send(2), []);
    assert_eq!(bench.end(0, ok()), stored(0));
}

#[test]
fn a_view_that_shows_the_same_owner_moves_nothing() {
    let mut bench = Bench::new(2, true);
    bench.send(1);
    let refused = || Err(not_owner(Some(NodeId(3)), "elsewhere"));
    assert_eq!((bench.end(0, refused()), bench.end(1, refused())), (None, None));
    bench.now += MS(1_000);
    // They go to node 3, of which the view does not know yet.
    assert!(matches!(bench.input(Input::Tick)[..], [Effect::Send { attempt: 2, .. }, Effect::Send { attempt: 3, .. }]));
    [2, 3].iter().for_each(|attempt| bench.window.sent(*attempt, Some(NodeId(3)), Some(owner(1))));
    bench.input(Input::View(owner(1)));
    assert_eq!(bench.send(1), [], "they are on their way");
    assert_eq!(bench.end(2, Err(not_owner(None, "nor here"))), None);
    assert_eq!(bench.end(3, Err(not_owner(None, "nor here"))), None);
    bench.input(Input::View(owner(1)));
    assert_eq!(bench.send(1), [], "the pause is not over");
    bench.input(Input::View(owner(2)));
    assert_eq!(bench.send(2), [4, 5]);
}

#[test]
fn pauses_grow_with_each_round_however_many_batches_it_has() {
    let mut bench = Bench::new(16, true);
    let pauses = [0, 1, 2, 3].map(|_| {
        let sent = bench.send(1);
        assert_eq!(sent.len(), 16);
        sent.into_iter().for_each(|attempt| assert_eq!(bench.end(attempt, Err(not_owner(None, "elsewhere"))), None));
        let pause = bench.window.next_deadline().expect("a pause") - bench.now;
        bench.now += pause;
        pause
    });
    assert_eq!(pauses.map(|pause| pause.as_millis()), [20, 40, 80, 100]);
}

#[test]
fn gaps_behind_a_failed_batch_fail_with_it_and_share_its_retry_advice() {
    for (code, advice) in [(ErrorCode::Overloaded, Retry::Same), (ErrorCode::TooLarge, Retry::Never)] {
        let expected: Vec<(u32, Result<(), Retry>)> = (0..5).map(|tag| (tag, Err(advice))).collect();
        // The first fails before the others, between them, and after them.
        for order in [[0, 1, 2, 3, 4], [1, 2, 0, 3, 4], [4, 2, 3, 1, 0]] {
            let mut bench = Bench::new(5, true);
            assert_eq!(bench.send(1), [0, 1, 2, 3, 4]);
            let mut answered = Vec::new();
            for attempt in order {
                let outcome = if attempt == 0 { Err(error(code, "a limit")) } else { gap() };
                answered.extend(answers(bench.input(Input::Ended { attempt, outcome, roll: 0.5 })));
            }
            let retry = |outcome: Outcome| outcome.map(drop).map_err(|error| error.retry());
            let answered: Vec<_> = answered.into_iter().map(|(tag, outcome)| (tag, retry(outcome))).collect();
            assert_eq!(answered, expected, "{code:?}, {order:?}");
        }
    }
}

/// For example, the node rejects a batch that violates its schema before it reaches the window.
#[test]
fn gaps_behind_a_missing_batch_fail_immediately() {
    let mut bench = Bench::new(2, true);
    [3, 4].into_iter().for_each(|tag| bench.publish(tag, true));
    assert_eq!(bench.send(1), [0, 1, 2, 3]);
    assert_eq!(bench.code(2, gap()), Some((3, ErrorCode::SequenceGap)));
    assert_eq!(bench.code(3, gap()), Some((4, ErrorCode::SequenceGap)));
    assert_eq!((bench.end(0, ok()), bench.end(1, ok())), (stored(0), stored(1)));
    bench.publish(2, true);
    assert_eq!(bench.send(1), [4], "without a pause");
}

#[test]
fn a_gap_after_an_unknown_outcome_stays_unknown() {
    let mut bench = Bench::new(2, true);
    bench.send(1);
    let late = || Err(outcome_unknown("no answer in time"));
    assert_eq!((bench.end(0, late()), bench.end(1, late())), (None, None));
    bench.now += MS(1_000);
    assert_eq!(bench.send(1), [2, 3]);
    assert_eq!(bench.code(2, Err(error(ErrorCode::Overloaded, "a limit"))), Some((0, ErrorCode::OutcomeUnknown)));
    assert_eq!(bench.code(3, gap()), Some((1, ErrorCode::OutcomeUnknown)), "both first attempts may still be stored");
}

#[test]
fn a_publisher_is_sent_elsewhere_when_the_owner_lives_and_cannot_be_reached() {
    let mut bench = Bench::new(1, true);
    let cut_off = || Err(error(ErrorCode::NotReady, "no link"));
    for second in 0..5 {
        assert_eq!(bench.send(1), [second], "after {second} s");
        assert_eq!(bench.end(second, cut_off()), None);
        bench.now += MS(1_000);
    }
    assert_eq!(bench.send(1), [5]);
    assert_eq!(bench.code(5, cut_off()), Some((0, ErrorCode::NotReady)));
}

#[test]
fn a_publisher_is_sent_elsewhere_at_once_when_another_cluster_has_taken_over() {
    let mut bench = Bench::new(1, true);
    let read_only = || Err(error(ErrorCode::NotReady, "read-only"));
    assert_eq!(bench.send(1), [0]);
    assert_eq!(bench.end(0, read_only()), None);

    bench.now += MS(200);
    bench.window.set_cluster_retired(true);
    assert_eq!(bench.send(1), [1]);
    assert_eq!(bench.code(1, read_only()), Some((0, ErrorCode::NotReady)));
}
