//! A model test of the delivery guarantees under random consumers, acks, nacks, deadlines, losses and new epochs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proptest::prelude::*;
use weft_cluster_base::testing;

use super::*;

const ACK_DEADLINE: Duration = Duration::from_secs(10);
const PARTITIONS: u32 = 2;

#[derive(Clone, Debug)]
enum Step {
    Join(u64, u64),
    Leave(u64, bool),
    Credit(u64, u64),
    /// Acks the n-th event in flight, from the consumer that has it.
    Ack(usize),
    /// Acks a range blindly, as a broken client may.
    BlindAck(u64, u32, u64, u64),
    Nack(usize, u64),
    /// Parks the n-th event in flight.
    Park(usize),
    /// Redelivers the n-th acked event.
    Redeliver(usize),
    /// Skips a range of events, whether or not they are in flight.
    Skip(u32, u64, u64),
    Extend(usize),
    Wait(u64),
    /// Commits up to n proposals.
    Commit(usize),
    /// Appends events with these keys and this time to live.
    Append(u32, Vec<u64>, Option<u64>),
    /// The leader is lost, with all uncommitted proposals.
    NewEpoch,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0..4u64, 0..6u64).prop_map(|(id, credit)| Step::Join(id, credit)),
        1 => (0..4u64, any::<bool>()).prop_map(|(id, lost)| Step::Leave(id, lost)),
        3 => (0..4u64, 1..8u64).prop_map(|(id, credit)| Step::Credit(id, credit)),
        8 => (0..20usize).prop_map(Step::Ack),
        1 => (0..4u64, 0..3u32, 0..30u64, 0..12u64).prop_map(|(id, p, first, n)| Step::BlindAck(id, p, first, n)),
        2 => (0..20usize, 0..5_000u64).prop_map(|(n, delay)| Step::Nack(n, delay)),
        1 => (0..20usize).prop_map(Step::Extend),
        1 => (0..20usize).prop_map(Step::Park),
        1 => (0..200usize).prop_map(Step::Redeliver),
        1 => (0..PARTITIONS, 0..30u64, 1..6u64).prop_map(|(p, first, n)| Step::Skip(p, first, n)),
        2 => (0..12_000u64).prop_map(Step::Wait),
        4 => (0..9usize).prop_map(Step::Commit),
        2 => (0..PARTITIONS, proptest::collection::vec(0..5u64, 1..9), proptest::option::weighted(0.3, 0..9_000u64))
            .prop_map(|(p, keys, ttl)| Step::Append(p, keys, ttl)),
        1 => Just(Step::NewEpoch),
    ]
}

/// Whether the group's filter excludes an offset.
fn is_skipped(offset: u64) -> bool {
    offset % 7 == 3
}

/// Whether compaction has deleted an offset from a log of `events` events. It deletes single events and runs longer
/// than the window, but never the last event.
fn is_compacted(offset: u64, events: usize) -> bool {
    offset + 1 < events as u64 && (offset % 13 == 5 || (20..45).contains(&(offset % 60)))
}

/// The driver, the log, and the state needed to check the guarantees.
struct Model {
    dispatcher: Dispatcher,
    now: Instant,
    epoch: u64,
    lookahead: usize,
    max_deliveries: Option<u32>,
    /// If set, the group is fair, and may set this many events aside.
    fair_aside: Option<usize>,
    /// Key of each event.
    logs: Vec<Vec<u64>>,
    /// When each event expires.
    expires: Vec<Vec<Option<Instant>>>,
    cursors: Vec<Cursor>,
    wanted: BTreeMap<u32, u64>,
    proposed: Vec<Vec<ProposedRange>>,
    /// Each consumer's current stream and unused credit.
    streams: BTreeMap<u64, (ConsumerId, u64)>,
    next_stream: u64,
    /// The stream, attempt and deadline of each event in flight.
    in_flight: BTreeMap<(u32, u64), (ConsumerId, u32, Instant)>,
    attempts: BTreeMap<(u32, u64), u32>,
    /// Failure counts, as the shard's state records them.
    failed: BTreeMap<(u32, u64), u32>,
    /// Acked in this epoch, committed or not.
    received: BTreeSet<(u32, u64)>,
    /// Acked events that await redelivery.
    again: BTreeSet<(u32, u64)>,
}

impl Model {
    fn new(now: Instant, lookahead: usize, max_deliveries: Option<u32>, fair_aside: Option<usize>) -> Model {
        let mut model = Model {
            dispatcher: Dispatcher::new(Epoch(0), Config::default(), 0),
            now,
            epoch: 0,
            lookahead,
            max_deliveries,
            fair_aside,
            logs: vec![Vec::new(); PARTITIONS as usize],
            expires: vec![Vec::new(); PARTITIONS as usize],
            cursors: vec![Cursor::default(); PARTITIONS as usize],
            wanted: BTreeMap::new(),
            proposed: Vec::new(),
            streams: BTreeMap::new(),
            next_stream: 0,
            in_flight: BTreeMap::new(),
            attempts: BTreeMap::new(),
            failed: BTreeMap::new(),
            received: BTreeSet::new(),
            again: BTreeSet::new(),
        };
        model.new_epoch();
        model
    }

    fn new_epoch(&mut self) {
        self.epoch += 1;
        let config = Config {
            ack_deadline: ACK_DEADLINE,
            lookahead_events: self.lookahead,
            max_deliveries: self.max_deliveries,
            is_fair: self.fair_aside.is_some(),
            aside_events: self.fair_aside.unwrap_or(ASIDE_EVENTS_MAX),
            ..Config::default()
        };
        self.dispatcher = Dispatcher::new(Epoch(self.epoch), config, self.epoch);
        self.wanted.clear();
        self.proposed.clear();
        self.streams.clear();
        self.in_flight.clear();
        self.attempts = self.failed.clone();
        self.received.clear();
        for partition in 0..PARTITIONS {
            let cursor = self.cursors[partition as usize].clone();
            let failed = self.failed.range((partition, 0)..=(partition, u64::MAX));
            let failed = failed.filter(|((_, offset), _)| !cursor.contains(*offset));
            let failed =
                failed.map(|((_, offset), count)| (*offset, Failures { count: *count, due: self.now })).collect();
            self.input(Input::Open { partition, dispatch: 0, cursor, failed });
        }
        for place in self.again.clone() {
            self.redeliver(place);
        }
    }

    fn input(&mut self, input: Input) {
        let mut effects = Vec::new();
        // The dispatcher processes deadlines after the input, so a late ack, extension or nack still counts.
        let late_acks = matches!(input, Input::Ack { .. } | Input::Extend { .. } | Input::Nack { .. });
        if !late_acks {
            self.expire();
        }
        self.dispatcher.handle(self.now, input, &mut effects);
        self.apply_effects(effects);
    }

    fn redeliver(&mut self, place: (u32, u64)) {
        let failures = Failures { count: self.failed.get(&place).copied().unwrap_or(0), due: self.now };
        self.input(Input::Redeliver { partition: place.0, offset: place.1, bytes: 1, failures });
    }

    fn expire(&mut self) {
        let now = self.now;
        self.in_flight.retain(|_, (_, _, deadline)| *deadline > now);
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) {
        for effect in &effects {
            let propose = match effect {
                Effect::Ack { propose, .. } | Effect::Skip { propose } | Effect::SkipDeleted { propose } => {
                    propose.clone()
                }
                Effect::Park { partition, offset, failures, reason } => {
                    let given_up = self.max_deliveries.is_some_and(|max| *failures >= max);
                    assert!(given_up || reason == "parked", "{partition}:{offset} has failed {failures} times only");
                    vec![ProposedRange { partition: *partition, first: *offset, last: *offset }]
                }
                Effect::Expire { partition, offset } => {
                    let expires = self.expires[*partition as usize][*offset as usize];
                    assert!(
                        expires.is_some_and(|expires| expires <= self.now),
                        "{partition}:{offset} is skipped too early"
                    );
                    vec![ProposedRange { partition: *partition, first: *offset, last: *offset }]
                }
                Effect::Failed { partition, offset, failures, .. } => {
                    let before = self.failed.insert((*partition, *offset), failures.count).unwrap_or(0);
                    assert_eq!(failures.count, before + 1, "each failure is recorded");
                    continue;
                }
                Effect::Deliver { .. } | Effect::WantMore { .. } => continue,
            };
            let places = propose.iter().flat_map(|p| (p.first..=p.last).map(|offset| (p.partition, offset)));
            for place in places.collect::<Vec<_>>() {
                self.in_flight.remove(&place);
                self.again.remove(&place);
                self.received.insert(place);
            }
            self.proposed.push(propose);
        }
        self.expire();
        for effect in effects {
            match effect {
                Effect::Deliver { consumer, deliveries } => {
                    deliveries.into_iter().for_each(|delivery| self.deliver(consumer, delivery));
                }
                Effect::WantMore { partition, from } => {
                    let replaced = self.wanted.insert(partition, from);
                    assert!(replaced.is_none() || self.fair_aside.is_some(), "requested once");
                }
                Effect::Ack { .. }
                | Effect::Skip { .. }
                | Effect::SkipDeleted { .. }
                | Effect::Park { .. }
                | Effect::Expire { .. }
                | Effect::Failed { .. } => {}
            }
        }
        let looked_at = self.dispatcher.tracked_events();
        let again = self.logs.iter().map(Vec::len).sum::<usize>();
        assert!(looked_at <= self.lookahead * PARTITIONS as usize + again, "memory is bounded, {looked_at} events");
        assert_eq!(self.dispatcher.in_flight(), self.in_flight.len());
        self.feed();
    }

    fn feed(&mut self) {
        for partition in 0..PARTITIONS {
            let log = &self.logs[partition as usize];
            let Some(from) = self.wanted.get(&partition).copied().filter(|from| *from < log.len() as u64) else {
                continue;
            };
            self.wanted.remove(&partition);
            // A batch usually starts before the requested offset.
            let base = from - from % 3;
            let expires = &self.expires[partition as usize];
            let mut gap_before = 0;
            let there = (base..log.len() as u64).filter_map(|offset| {
                // An event that awaits redelivery has not been deleted.
                if is_compacted(offset, log.len()) && !self.again.contains(&(partition, offset)) {
                    gap_before += 1;
                    return None;
                }
                let key_hash = log[offset as usize];
                let expires = expires[offset as usize];
                let gap_before = std::mem::take(&mut gap_before);
                Some(EventSummary {
                    gap_before,
                    key_hash,
                    lane: offset % 3,
                    bytes: 1,
                    expires,
                    skipped: is_skipped(offset),
                })
            });
            let events = there.take(9).collect();
            self.input(Input::Events { partition, base, events });
        }
    }

    fn deliver(&mut self, consumer: ConsumerId, delivery: Delivery) {
        let place = (delivery.partition, delivery.offset);
        let key = self.logs[place.0 as usize][place.1 as usize];
        let again = self.again.contains(&place);
        assert!(again || !self.cursors[place.0 as usize].contains(place.1), "P4: {place:?} is acked and committed");
        assert!(again || !self.received.contains(&place), "P4: {place:?} is acked in this epoch");
        assert!(again || !is_skipped(place.1), "{place:?} is not for this group");
        assert!(!self.in_flight.contains_key(&place), "{place:?} is in flight");
        let expires = self.expires[place.0 as usize][place.1 as usize];
        assert!(again || expires.is_none_or(|expires| expires > self.now), "{place:?} has expired");
        let (_, credit) = self.streams.values_mut().find(|(stream, _)| *stream == consumer).expect("it is there");
        *credit = credit.checked_sub(1).expect("it has credit");
        if key != 0 && !again {
            let log = self.logs[place.0 as usize].iter().zip(0..);
            for offset in log.filter(|(other, _)| **other == key).map(|(_, offset)| offset) {
                let other = (place.0, offset);
                let beside = self.again.contains(&other);
                assert!(beside || !self.in_flight.contains_key(&other), "P5: {other:?} of the same key is in flight");
                let done = self.received.contains(&other) || self.cursors[place.0 as usize].contains(offset);
                // A scout leaves filtered and deleted events to the window.
                let is_absent = is_skipped(offset) || is_compacted(offset, self.logs[place.0 as usize].len());
                let done = done || (self.fair_aside.is_some() && is_absent);
                assert!(offset >= place.1 || done, "P5: {other:?} of the same key is not handled before {place:?}");
            }
        }
        let attempt = self.attempts.entry(place).or_default();
        *attempt += 1;
        assert_eq!(delivery.attempt, *attempt);
        self.in_flight.insert(place, (consumer, delivery.attempt, self.now + ACK_DEADLINE));
    }

    fn nth(&self, n: usize) -> Option<((u32, u64), ConsumerId)> {
        let count = self.in_flight.len().max(1);
        self.in_flight.iter().nth(n % count).map(|(place, (consumer, ..))| (*place, *consumer))
    }

    fn range(&self, place: (u32, u64), last: u64) -> Vec<OffsetRange> {
        vec![OffsetRange { partition: place.0, epoch: Epoch(self.epoch), dispatch: 0, first: place.1, last }]
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Join(id, credit) => {
                self.step(Step::Leave(id, false));
                let consumer = ConsumerId(self.next_stream);
                self.next_stream += 1;
                self.streams.insert(id, (consumer, credit));
                self.input(Input::Join { consumer, credit, byte_credit: i64::MAX });
            }
            Step::Leave(id, lost) => {
                if let Some((consumer, _)) = self.streams.remove(&id) {
                    let held = |(_, (holder, ..)): &(&(u32, u64), &(ConsumerId, u32, Instant))| *holder == consumer;
                    let back: Vec<_> = self.in_flight.iter().filter(held).map(|(place, _)| *place).collect();
                    self.in_flight.retain(|_, (holder, ..)| *holder != consumer);
                    self.input(Input::Leave { consumer, lost });
                    // Only repeated losses back off, so a consumer with credit already has the others.
                    let free: u64 = self.streams.values().map(|(_, credit)| *credit).sum();
                    let backs_off = |place| lost && self.failed.get(place).is_some_and(|failures| *failures >= 2);
                    let there =
                        |place| self.in_flight.contains_key(place) || self.received.contains(place) || backs_off(place);
                    assert!(free == 0 || back.iter().all(there), "at once");
                }
            }
            Step::Credit(id, events) => {
                if let Some((consumer, credit)) = self.streams.get_mut(&id) {
                    *credit += events;
                    let consumer = *consumer;
                    self.input(Input::Credit { consumer, events });
                }
            }
            Step::Ack(n) => {
                if let Some((place, consumer)) = self.nth(n) {
                    let ranges = self.range(place, place.1);
                    self.input(Input::Ack { consumer, token: 1, ranges });
                    assert!(self.received.contains(&place), "an ack of an event in flight is accepted");
                }
            }
            Step::BlindAck(id, partition, first, count) => {
                if let Some((consumer, _)) = self.streams.get(&id).copied() {
                    let not_its: Vec<_> = self.in_flight.iter().filter(|(_, held)| held.0 != consumer).collect();
                    let not_its: Vec<_> = not_its.into_iter().map(|(place, _)| *place).collect();
                    let before = self.received.clone();
                    let ranges = self.range((partition, first), first + count);
                    self.input(Input::Ack { consumer, token: 2, ranges });
                    assert!(!not_its.iter().any(|place| self.received.contains(place) && !before.contains(place)));
                }
            }
            Step::Nack(n, delay) => {
                if let Some((place, consumer)) = self.nth(n) {
                    self.in_flight.remove(&place);
                    let verdict = Verdict::Retry(Duration::from_millis(delay), String::new());
                    let ranges = self.range(place, place.1);
                    self.input(Input::Nack { consumer, ranges, verdict });
                }
            }
            Step::Park(n) => {
                if let Some((place, consumer)) = self.nth(n) {
                    let ranges = self.range(place, place.1);
                    self.input(Input::Nack { consumer, ranges, verdict: Verdict::Park("parked".into()) });
                    assert!(self.received.contains(&place));
                }
            }
            Step::Redeliver(n) => {
                let offsets =
                    |partition: u32| (0..self.logs[partition as usize].len() as u64).map(move |o| (partition, o));
                let is_proposed = |(partition, offset): &(u32, u64)| {
                    let is_in = |range: &ProposedRange| {
                        range.partition == *partition && (range.first..=range.last).contains(offset)
                    };
                    self.proposed.iter().flatten().any(is_in)
                };
                let handled =
                    |place: &(u32, u64)| self.cursors[place.0 as usize].contains(place.1) && !is_proposed(place);
                let all: Vec<_> = (0..PARTITIONS).flat_map(offsets).filter(handled).collect();
                if let Some(place) = all.get(n % all.len().max(1)).filter(|place| !self.again.contains(place)) {
                    // The shard resets the failure count.
                    self.failed.remove(place);
                    self.attempts.remove(place);
                    self.again.insert(*place);
                    self.redeliver(*place);
                }
            }
            Step::Skip(partition, first, count) => {
                let end = (first + count).min(self.logs[partition as usize].len() as u64);
                for place in (first..end).map(|offset| (partition, offset)) {
                    self.in_flight.remove(&place);
                    self.again.remove(&place);
                    self.received.insert(place);
                }
                if first < end {
                    self.commit(ProposedRange { partition, first, last: end - 1 });
                }
            }
            Step::Extend(n) => {
                if let Some((place, consumer)) = self.nth(n) {
                    self.in_flight.get_mut(&place).expect("it is there").2 = self.now + ACK_DEADLINE;
                    let ranges = self.range(place, place.1);
                    self.input(Input::Extend { consumer, ranges });
                }
            }
            Step::Wait(ms) => {
                let end = self.now + Duration::from_millis(ms);
                while let Some(at) = self.dispatcher.next_deadline().filter(|at| *at <= end) {
                    self.now = self.now.max(at);
                    self.input(Input::Tick);
                    assert!(
                        self.dispatcher.next_deadline().is_none_or(|next| next > self.now),
                        "a tick makes progress"
                    );
                }
                self.now = end;
            }
            Step::Commit(n) => {
                let n = n.min(self.proposed.len());
                for range in self.proposed.drain(..n).flatten().collect::<Vec<_>>() {
                    self.commit(range);
                }
            }
            Step::Append(partition, keys, ttl) => {
                let expires = ttl.map(|ttl| self.now + Duration::from_millis(ttl));
                self.expires[partition as usize].extend(keys.iter().map(|_| expires));
                self.logs[partition as usize].extend(keys);
                self.feed();
            }
            Step::NewEpoch => self.new_epoch(),
        }
    }

    fn commit(&mut self, ProposedRange { partition, first, last }: ProposedRange) {
        self.cursors[partition as usize].ack(first, last);
        self.failed.retain(|(p, offset), _| *p != partition || !(first..=last).contains(offset));
        self.input(Input::Committed { partition, ranges: vec![(first, last)] });
    }

    /// Checks that one well-behaved consumer eventually receives and acks every event.
    fn finish(&mut self) {
        self.step(Step::Join(99, 1_000_000));
        for _ in 0..10_000 {
            let done = |partition: usize| self.cursors[partition].acked_below() == self.logs[partition].len() as u64;
            if (0..PARTITIONS as usize).all(done) && self.again.is_empty() && self.proposed.is_empty() {
                assert_eq!((self.dispatcher.in_flight(), self.dispatcher.tracked_events()), (0, 0));
                return;
            }
            if self.in_flight.is_empty() {
                self.step(Step::Wait(40_000));
            }
            self.step(Step::Ack(0));
            self.step(Step::Commit(usize::MAX));
        }
        panic!("not everything is delivered: {:?} of {:?}", self.cursors, self.logs);
    }
}

#[test]
fn an_event_that_was_skipped_behind_one_of_its_key_is_forgotten() {
    use Step::*;
    let mut model = Model::new(testing::origin(), 7, None, None);
    let steps = [
        Append(0, vec![4, 0, 4, 0], None),
        Append(1, vec![0], None),
        Append(1, vec![0, 0], None),
        Join(2, 2),
        Ack(5),
        Append(0, vec![2, 0, 2, 0], None),
        Credit(2, 2),
        Join(0, 4),
        Ack(16),
        Commit(2),
        Skip(0, 2, 1),
        Ack(0),
    ];
    steps.into_iter().for_each(|step| model.step(step));
    model.finish();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn guarantees_hold(
        lookahead in 1..20usize,
        max_deliveries in proptest::option::of(1..6u32),
        fair_aside in proptest::option::of(4..80usize),
        steps in proptest::collection::vec(step(), 1..120),
    ) {
        let mut model = Model::new(testing::origin(), lookahead, max_deliveries, fair_aside);
        for step in steps {
            model.step(step);
        }
        model.finish();
    }
}
