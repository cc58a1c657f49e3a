//! Tests of deliveries that outlive their stream or their leader.

use weft_cluster_base::testing;
use weft_proto::v1;

use super::*;

const ALICE: Holder = Holder { id: 1, stream: 1, uses_tokens: false };
const BOB: Holder = Holder { id: 2, ..ALICE };
const ALICE_LATER: Holder = Holder { stream: 2, ..ALICE };
/// Offsets 0 and 2 have the same key.
const KEYS: [u64; 3] = [1, 2, 1];

struct Leader {
    dispatcher: Dispatcher,
    epoch: u64,
    now: Instant,
    consumers: u64,
    /// The offset and attempt of each delivery.
    delivered: Vec<(u64, u32)>,
    failed: Vec<u64>,
    proposed: Vec<u64>,
    refused: Vec<(u64, RefusalReason)>,
}

impl Leader {
    fn new(epoch: u64, deliveries: BTreeMap<u64, HeldDelivery>) -> Leader {
        let now = testing::origin();
        let dispatcher = Dispatcher::new(Epoch(epoch), Config::default(), 0);
        let mut leader = Leader {
            dispatcher,
            epoch,
            now,
            consumers: 0,
            delivered: Vec::new(),
            failed: Vec::new(),
            proposed: Vec::new(),
            refused: Vec::new(),
        };
        leader.input(Input::Open { partition: 0, dispatch: 1, cursor: Cursor::default(), failed: BTreeMap::new() });
        leader.input(Input::Inherit { partition: 0, deliveries, since: now });
        leader
    }

    /// Returns the leader of epoch 1, which has delivered offsets 0 and 1 to `holder`.
    fn first(holder: Holder) -> (Leader, ConsumerId) {
        let mut leader = Leader::new(1, BTreeMap::new());
        let (consumer, _) = leader.join(holder, &[], 2);
        assert_eq!(std::mem::take(&mut leader.delivered), [(0, 1), (1, 1)]);
        (leader, consumer)
    }

    fn transfer(mut self) -> Leader {
        self.input(Input::Suspend(true));
        Leader::new(self.epoch + 1, self.dispatcher.handover().remove(&0).unwrap_or_default())
    }

    fn input(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.dispatcher.handle(self.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Deliver { deliveries, .. } => {
                    self.delivered.extend(deliveries.iter().map(|delivery| (delivery.offset, delivery.attempt)));
                }
                Effect::Failed { offset, .. } => self.failed.push(offset),
                Effect::Ack { propose, refused, .. } => {
                    self.proposed.extend(propose.iter().flat_map(|range| range.first..=range.last));
                    self.refused.extend(refused.iter().map(|refused| (refused.range.first, refused.reason)));
                }
                Effect::WantMore { from: 0, .. } => {
                    self.input(Input::Events { partition: 0, base: 0, events: summaries(&KEYS) });
                }
                _ => {}
            }
        }
    }

    /// Joins with claims for deliveries of epoch 1. Returns the offsets that are kept.
    fn join(&mut self, holder: Holder, claims: &[u64], credit: u64) -> (ConsumerId, Vec<u64>) {
        self.consumers += 1;
        let consumer = ConsumerId(self.consumers);
        self.input(Input::Join { consumer, credit: 0, byte_credit: i64::MAX });
        let kept = self.dispatcher.resume(self.now, consumer, holder, claims.iter().copied().map(range).collect());
        self.input(Input::Credit { consumer, events: credit });
        (consumer, kept.iter().flat_map(|range| range.first..=range.last).collect())
    }

    fn ack(&mut self, consumer: ConsumerId, offset: u64) {
        self.input(Input::Ack { consumer, token: 0, ranges: vec![range(offset)] });
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.input(Input::Tick);
    }
}

/// Names a delivery of epoch 1.
fn range(offset: u64) -> OffsetRange {
    OffsetRange { partition: 0, epoch: Epoch(1), dispatch: 1, first: offset, last: offset }
}

#[test]
fn a_claimed_delivery_blocks_its_key_through_several_leaders() {
    let mut leader = Leader::first(ALICE).0;
    for _ in 0..3 {
        leader = leader.transfer();
        leader.join(BOB, &[], 10);
        assert_eq!(leader.delivered, []);
        assert_eq!(leader.join(ALICE, &[0, 1], 0).1, [0, 1]);
        leader.wait(CLAIM_TIMEOUT);
        assert_eq!(leader.delivered, []);
    }
    let alice = ConsumerId(2);
    assert_eq!(leader.dispatcher.check_atomic_acks(alice, [vec![range(0)]].into_iter()), [Ok(())]);
    leader.ack(alice, 0);
    assert_eq!((&leader.proposed[..], &leader.refused[..], &leader.delivered[..]), (&[0][..], &[][..], &[(2, 1)][..]));
    assert!(
        leader.dispatcher.check_atomic_acks(alice, [vec![range(0)]].into_iter())[0].is_err(),
        "outputs are accepted once"
    );
}

#[test]
fn what_the_holder_does_not_claim_is_released_at_once() {
    let mut leader = Leader::first(ALICE).0.transfer();
    assert_eq!(leader.join(ALICE, &[0], 10).1, [0]);
    assert_eq!((leader.delivered, leader.failed), (vec![(1, 1)], vec![]));
}

#[test]
fn an_unclaimed_delivery_is_repeated_without_a_failure() {
    let mut leader = Leader::first(ALICE).0.transfer();
    leader.join(BOB, &[], 10);
    leader.wait(CLAIM_TIMEOUT);
    assert_eq!((&leader.delivered[..], &leader.failed[..]), (&[(0, 2), (1, 2)][..], &[][..]));

    let (alice, kept) = leader.join(ALICE, &[0], 0);
    leader.ack(alice, 0);
    assert_eq!((kept, leader.proposed, leader.refused), (vec![], vec![], vec![(0, RefusalReason::StaleEpoch)]));
}

#[test]
fn only_the_holder_can_claim_and_ack() {
    for other in [BOB, Holder { stream: 0, ..ALICE }, Holder { uses_tokens: true, ..BOB }] {
        let mut leader = Leader::first(ALICE).0.transfer();
        let (consumer, kept) = leader.join(other, &[0, 1], 10);
        assert_eq!(leader.dispatcher.claim_tokens(leader.now, consumer, vec![range(0)]), []);
        leader.ack(consumer, 0);
        assert_eq!((kept, leader.proposed, leader.delivered), (vec![], vec![], vec![]), "{other:?}");
    }
}

#[test]
fn deliveries_of_a_consumer_without_a_holder_are_repeated_at_once() {
    let mut leader = Leader::new(1, BTreeMap::new());
    leader.input(Input::Join { consumer: ConsumerId(9), credit: 2, byte_credit: i64::MAX });
    let mut leader = leader.transfer();
    leader.join(BOB, &[], 10);
    assert_eq!(leader.delivered, [(0, 1), (1, 1)]);
}

#[test]
fn nothing_is_delivered_during_a_transfer() {
    let (mut leader, alice) = Leader::first(ALICE);
    leader.input(Input::Suspend(true));
    leader.ack(alice, 0);
    leader.input(Input::Credit { consumer: alice, events: 1 });
    assert_eq!((&leader.proposed[..], &leader.delivered[..]), (&[0][..], &[][..]));
    leader.input(Input::Suspend(false));
    assert_eq!(leader.delivered, [(2, 1)]);
}

#[test]
fn a_later_stream_claims_before_or_after_the_earlier_one_ends() {
    for departure in [None, Some(Departure::Moving), Some(Departure::Disconnected)] {
        let (mut leader, earlier) = Leader::first(ALICE);
        if let Some(departure) = departure {
            leader.input(Input::Depart { consumer: earlier, departure });
        }
        let (later, kept) = leader.join(ALICE_LATER, &[0, 1], 10);
        leader.input(Input::Depart { consumer: earlier, departure: Departure::Disconnected });
        leader.wait(CLAIM_TIMEOUT);
        leader.ack(later, 1);
        assert_eq!((kept, leader.proposed, leader.delivered, leader.failed), (vec![0, 1], vec![1], vec![], vec![]));
    }
}

#[test]
fn a_departure_decides_what_counts_as_an_attempt() {
    let deadline = Config::default().ack_deadline;
    for (departure, wait, delivered, failed) in [
        (Departure::Disconnected, DISCONNECT_TIMEOUT, vec![(0, 2), (1, 2)], vec![0, 1]),
        (Departure::Moving, DISCONNECT_TIMEOUT, vec![], vec![]),
        (Departure::Moving, CLAIM_TIMEOUT, vec![(0, 2), (1, 2)], vec![]),
        (Departure::Lent(vec![]), Duration::ZERO, vec![(0, 1), (1, 1)], vec![]),
        (Departure::Lent(vec![range(0)]), CLAIM_TIMEOUT, vec![(1, 1)], vec![]),
        (Departure::Lent(vec![range(0), range(1)]), deadline, vec![(0, 2), (1, 2)], vec![]),
    ] {
        let (mut leader, consumer) = Leader::first(ALICE);
        leader.input(Input::Depart { consumer, departure: departure.clone() });
        leader.join(BOB, &[], 10);
        leader.wait(wait);
        assert_eq!((leader.delivered, leader.failed), (delivered, failed), "{departure:?} after {wait:?}");
    }
}

#[test]
fn a_token_is_good_at_another_consumer_once_its_own_has_left() {
    let (mut leader, first) = Leader::first(Holder { uses_tokens: true, ..ALICE });
    let (second, _) = leader.join(Holder { uses_tokens: true, ..BOB }, &[], 0);
    assert_eq!(leader.dispatcher.claim_tokens(leader.now, second, vec![range(0)]), []);
    leader.input(Input::Depart { consumer: first, departure: Departure::Lent(vec![range(0)]) });

    let mut leader = leader.transfer();
    leader.wait(CLAIM_TIMEOUT);
    let (third, _) = leader.join(Holder { id: 3, stream: 0, uses_tokens: true }, &[], 0);
    assert_eq!(leader.dispatcher.claim_tokens(leader.now, third, vec![range(0), range(1)]), [range(0)]);
    leader.ack(third, 0);
    assert_eq!((leader.proposed, leader.refused), (vec![0], vec![]));
}

#[test]
fn a_token_is_good_at_any_shared_consumer_at_any_time() {
    let (mut leader, first) = Leader::first(Holder { uses_tokens: true, ..ALICE });
    let (second, _) = leader.join(Holder { uses_tokens: true, ..BOB }, &[], 0);
    leader.input(Input::Share { consumer: second });
    assert_eq!(leader.dispatcher.claim_tokens(leader.now, second, vec![range(0)]), []);

    leader.input(Input::Share { consumer: first });
    for consumer in [second, first, second] {
        assert_eq!(leader.dispatcher.claim_tokens(leader.now, consumer, vec![range(0)]), [range(0)]);
    }
    leader.ack(second, 0);
    assert_eq!((leader.proposed, leader.refused), (vec![0], vec![]));
}

#[test]
fn an_epoch_frame_keeps_exactly_its_ranges() {
    let range = |epoch, first, last| v1::OffsetRange { partition: 1, epoch, dispatch: 1, first, last };
    let frame = v1::EpochFrame { partition: 1, epoch: 4, dispatch: 1, kept: vec![range(2, 5, 6), range(3, 1, 1)] };
    let kept = |epoch| (0..8).filter(|offset| survives(&frame, &range(epoch, *offset, *offset))).collect::<Vec<u64>>();
    assert_eq!([1, 2, 3, 4].map(kept), [vec![], vec![5, 6], vec![1], vec![]]);
    assert!(survives(&frame, &v1::OffsetRange { partition: 0, ..range(1, 0, 0) }));
}
