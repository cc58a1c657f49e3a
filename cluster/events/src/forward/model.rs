//! A model test of a publisher's window under lost responses, failovers and late messages. The model has a log, a
//! leader that remembers the producer's latest batches, and messages in transit.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use weft_cluster_base::errors::{error, not_owner, outcome_unknown};
use weft_cluster_base::ids::Epoch;
use weft_cluster_base::testing;
use weft_proto::v1::{ErrorCode, Retry};

use super::tests::packed;
use super::*;

const NODES: u64 = 3;
const FIRST: Owner = Owner { node: NodeId(1), epoch: Epoch(1) };
/// The rounds within which every batch must complete once faults stop. Exceeds the possible number of batches.
const ROUNDS_MAX: usize = 2_000;

#[derive(Clone, Debug)]
enum Step {
    Publish(usize),
    /// The oldest message to a node arrives.
    Arrive(u64),
    /// The n-th pending response arrives.
    Answer(usize),
    /// The n-th attempt times out. Its message may still arrive.
    TimeOut(usize),
    /// A link is lost, with all messages on it.
    Cut(u64),
    /// Another node owns the partition.
    Elect(u64),
    /// The view changes. If true, it shows the current leader.
    View(bool),
    /// The leader rejects the next batch as overloaded.
    Overload,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 1..=NODES;
    prop_oneof![
        6 => (1..9usize).prop_map(Step::Publish),
        12 => node().prop_map(Step::Arrive),
        12 => (0..20usize).prop_map(Step::Answer),
        1 => (0..20usize).prop_map(Step::TimeOut),
        1 => node().prop_map(Step::Cut),
        1 => node().prop_map(Step::Elect),
        2 => any::<bool>().prop_map(Step::View),
        1 => Just(Step::Overload),
        4 => (0..150u64).prop_map(Step::Wait),
    ]
}

/// One send of a batch.
#[derive(Clone, Copy, Debug)]
struct Message {
    attempt: u64,
    publish: usize,
    to: u64,
}

/// The result of one publish of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Open,
    Stored,
    /// It is not stored, and never will be.
    Refused,
    Unknown,
}

struct World {
    window: Window<usize>,
    now: Instant,
    /// Whether batches have sequence numbers.
    numbered: bool,
    /// The bytes, batch number and result of each publish.
    publishes: Vec<(Bytes, u64, Fate)>,
    /// Batches that were ever published.
    batches: u64,
    /// The numbers of the stored batches.
    log: Vec<u64>,
    owner: Owner,
    shown: Option<Owner>,
    overloaded: bool,
    in_transit: Vec<Message>,
    /// Attempts that the window waits for.
    awaited: BTreeMap<u64, usize>,
    answers: Vec<(u64, Result<Receipt, Error>)>,
}

impl World {
    fn new(numbered: bool) -> World {
        World {
            window: Window::default(),
            now: testing::origin(),
            numbered,
            publishes: Vec::new(),
            batches: 0,
            log: Vec::new(),
            owner: FIRST,
            shown: Some(FIRST),
            overloaded: false,
            in_transit: Vec::new(),
            awaited: BTreeMap::new(),
            answers: Vec::new(),
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Publish(count) => {
                self.publish_again();
                (0..count).for_each(|_| {
                    self.publish(self.batches);
                    self.batches += 1;
                });
            }
            Step::Arrive(node) => self.arrive(node),
            Step::Answer(n) if !self.answers.is_empty() => {
                let (attempt, outcome) = self.answers.remove(n % self.answers.len());
                self.end(attempt, outcome);
            }
            Step::TimeOut(n) => {
                let unanswered = |attempt: &&u64| !self.answers.iter().any(|(answered, _)| answered == *attempt);
                let waits: Vec<u64> = self.awaited.keys().filter(unanswered).copied().collect();
                if !waits.is_empty() {
                    self.end(waits[n % waits.len()], Err(outcome_unknown("no answer in time")));
                }
            }
            Step::Cut(node) => {
                let (lost, rest) = std::mem::take(&mut self.in_transit).into_iter().partition(|it| it.to == node);
                self.in_transit = rest;
                let lost: Vec<Message> = lost;
                lost.iter().for_each(|message| self.answer(message.attempt, Err(outcome_unknown("the link was lost"))));
            }
            Step::Elect(node) => self.owner = Owner { node: NodeId(node), epoch: Epoch(self.owner.epoch.0 + 1) },
            Step::View(newest) => {
                self.shown = if newest { Some(self.owner) } else { self.shown };
                self.shown.into_iter().for_each(|owner| self.input(Input::View(owner)));
            }
            Step::Overload => self.overloaded = true,
            Step::Wait(ms) => self.now += Duration::from_millis(ms),
            Step::Answer(_) => {}
        }
        self.input(Input::Tick);
    }

    fn publish(&mut self, number: u64) {
        let packed = packed(self.numbered.then_some(number));
        let tag = self.publishes.len();
        self.publishes.push((packed.clone(), number, Fate::Open));
        let deadline = self.now + Duration::from_secs(30);
        self.input(Input::Publish(Batch { packed, span: None, ack: Ack::Committed, deadline, tag }));
    }

    /// Once every batch has a result, a client with sequence numbers republishes those that are not stored.
    fn publish_again(&mut self) {
        if self.numbered && self.window.is_empty() {
            (self.log.len() as u64..self.batches).for_each(|number| self.publish(number));
        }
    }

    /// Queues an attempt's response, if the window still waits for it.
    fn answer(&mut self, attempt: u64, outcome: Result<Receipt, Error>) {
        if self.awaited.contains_key(&attempt) {
            self.answers.push((attempt, outcome));
        }
    }

    fn end(&mut self, attempt: u64, outcome: Result<Receipt, Error>) {
        self.awaited.remove(&attempt).expect("each attempt ends once");
        self.input(Input::Ended { attempt, outcome, roll: 0.5 });
    }

    fn arrive(&mut self, node: u64) {
        let Some(oldest) = self.in_transit.iter().position(|message| message.to == node) else { return };
        let message = self.in_transit.remove(oldest);
        let outcome = self.store(message);
        self.answer(message.attempt, outcome);
    }

    /// Returns the response of the node that receives a message.
    fn store(&mut self, message: Message) -> Result<Receipt, Error> {
        let number = self.publishes[message.publish].1;
        if message.to != self.owner.node.0 {
            return Err(not_owner(message.attempt.is_multiple_of(2).then_some(self.owner.node), "elsewhere"));
        }
        if std::mem::take(&mut self.overloaded) {
            return Err(error(ErrorCode::Overloaded, "full"));
        }
        let next = self.log.len() as u64;
        if self.numbered && number > next {
            return Err(error(ErrorCode::SequenceGap, "a gap"));
        }
        if self.numbered && number < next {
            let known = next - number <= PRODUCER_BATCHES_KEPT as u64;
            assert!(known || !self.awaited.contains_key(&message.attempt), "the receipt of {number} is forgotten");
            return Ok(Receipt::default());
        }
        assert!(self.numbered || !self.log.contains(&number), "{number} is stored twice");
        let newest = self.publishes.iter().rfind(|publish| publish.1 == number).map(|publish| publish.2);
        assert_ne!(newest, Some(Fate::Refused), "{number} is stored, but was reported as rejected");
        self.log.push(number);
        Ok(Receipt::default())
    }

    fn input(&mut self, input: Input<usize>) {
        let mut effects = Vec::new();
        self.window.handle(self.now, input, &mut effects);
        effects.into_iter().for_each(|effect| match effect {
            Effect::Send { attempt, packed, redirect, .. } => self.send(attempt, &packed, redirect),
            Effect::Respond(publish, outcome) => self.answered(publish, outcome),
        });
        let open = self.publishes.iter().filter(|(.., fate)| *fate == Fate::Open).count();
        assert_eq!(self.window.len(), open, "the window holds exactly the batches without a result");
    }

    fn send(&mut self, attempt: u64, packed: &Bytes, redirect: Option<Redirect>) {
        let publish = self.publishes.iter().position(|(bytes, ..)| bytes.as_ptr() == packed.as_ptr());
        let publish = publish.expect("it was published");
        let view_owner = self.shown;
        let to = redirect.filter(|redirect| redirect.view_owner == view_owner).map(|redirect| redirect.to);
        let to = to.or(view_owner.map(|owner| owner.node));
        self.window.sent(attempt, to, view_owner);
        let open = |earlier: &usize| self.publishes[*earlier].2 == Fate::Open;
        let first = (0..publish).find(open).unwrap_or(publish);
        assert!(publish - first < IN_FLIGHT_MAX, "{publish} is sent while {first} has no answer");
        let skipped = (first..publish).filter(open).find(|earlier| !self.awaited.values().any(|it| it == earlier));
        assert_eq!(skipped, None, "{publish} is sent before one that goes before it");
        self.awaited.insert(attempt, publish);
        match to {
            Some(to) => self.in_transit.push(Message { attempt, publish, to: to.0 }),
            None => self.answer(attempt, Err(error(ErrorCode::NoOwner, "no known leader"))),
        }
    }

    fn answered(&mut self, publish: usize, outcome: Result<Receipt, Error>) {
        let (_, number, fate) = &mut self.publishes[publish];
        assert_eq!(*fate, Fate::Open, "one answer each");
        let is_stored = self.log.contains(number);
        *fate = match outcome {
            Ok(_) => Fate::Stored,
            Err(error) if matches!(error.retry(), Retry::Same | Retry::Never) => Fate::Refused,
            Err(_) => Fate::Unknown,
        };
        match *fate {
            Fate::Stored => assert!(is_stored, "{number} is not stored"),
            Fate::Refused => assert!(!is_stored, "{number} is stored"),
            _ => {}
        }
    }

    /// Stops the faults, and runs until every batch has a result and the missing ones are republished.
    fn settle(&mut self) {
        self.overloaded = false;
        for _ in 0..ROUNDS_MAX {
            self.step(Step::View(true));
            while let Some(message) = self.in_transit.first() {
                self.arrive(message.to);
            }
            while !self.answers.is_empty() {
                self.step(Step::Answer(0));
            }
            self.step(Step::Wait(150));
            self.publish_again();
            if self.window.is_empty() {
                return;
            }
        }
        panic!("{} batches have no answer", self.window.len());
    }
}

proptest! {
    /// With sequence numbers, every batch is stored once and in order, despite losses. Without them, no batch is stored
    /// twice. A batch that is reported as rejected is never stored.
    #[test]
    fn batches_are_stored_once_and_in_order(steps in proptest::collection::vec(step(), 1..150), numbered: bool) {
        let mut world = World::new(numbered);
        steps.into_iter().for_each(|step| world.step(step));
        world.settle();
        if numbered {
            prop_assert!(world.log.iter().copied().eq(0..world.batches));
        }
    }
}
