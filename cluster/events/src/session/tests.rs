//! Tests of flow control and isolation in a consumer's session.

use weft_cluster_base::testing;
use weft_common::rng::SeededRng;

use super::*;

const DEADLINE: Duration = Duration::from_secs(30);

struct Client {
    session: ConsumerSession,
    now: Instant,
    /// The partition of each report, and whether it announces a sole delivery.
    reports: Vec<(u32, bool)>,
}

impl Client {
    fn new(flow: FlowControl, max_deliveries: Option<u32>, is_shared: bool) -> Client {
        let config = Config { ack_deadline: DEADLINE, max_deliveries, ..Config::default() };
        let mut session = ConsumerSession::new(config, flow, is_shared);
        session.add_shards(8, 0, testing::origin());
        Client { session, now: testing::origin(), reports: Vec::new() }
    }

    fn with_window(events: u32) -> Client {
        Client::new(FlowControl::Window { events, bytes: u64::MAX }, None, false)
    }

    /// Each partition has its own shard.
    fn receive(&mut self, delivery: Delivery) {
        self.session.receive(delivery.partition as usize, vec![delivery], 0, self.now);
    }

    /// Returns the partitions of the deliveries that the client gets.
    fn take(&mut self) -> Vec<u32> {
        let mut partitions = Vec::new();
        while let Some(outgoing) = self.session.next_delivery(self.now) {
            partitions.push(outgoing.delivery.partition);
            let reports = outgoing.reports.into_iter().flatten();
            self.reports.extend(reports.map(|sole| (sole.event.unwrap_or_default().partition, sole.is_sole)));
        }
        partitions
    }

    fn settle(&mut self, partition: u32) {
        self.session.settle(&[range_of(&event(partition))]);
    }
}

fn delivery(partition: u32, offset: u64, epoch: u64, dispatch: u32) -> Delivery {
    Delivery { partition, offset, epoch, dispatch, attempt: 1, event: vec![0; 10].into(), ..Delivery::default() }
}

fn event(partition: u32) -> Delivery {
    delivery(partition, 0, 1, 1)
}

fn suspect(partition: u32) -> Delivery {
    Delivery { suspect: true, ..event(partition) }
}

fn range(first: u64, last: u64, epoch: u64, dispatch: u32) -> [OffsetRange; 1] {
    [OffsetRange { partition: 0, first, last, epoch, dispatch }]
}

#[test]
fn each_way_of_settling_frees_its_deliveries() {
    type Action = fn(&mut Client);
    fn begin_epoch(client: &mut Client, kept: &[OffsetRange]) {
        client
            .session
            .begin_epoch(&EpochFrame { partition: 0, epoch: 3, dispatch: 1, kept: kept.to_vec() }, client.now);
    }
    let cases: [(&str, Action, usize); 11] = [
        ("an ack", |client| client.session.settle(&range(0, 0, 2, 5)), 1),
        ("an ack of any dispatch", |client| client.session.settle(&range(0, u64::MAX, 2, 0)), 2),
        ("an ack of an old epoch", |client| client.session.settle(&range(0, 1, 1, 5)), 0),
        ("an ack from before a seek", |client| client.session.settle(&range(0, 1, 2, 4)), 0),
        ("an inverted range", |client| client.session.settle(&range(1, 0, 2, 5)), 0),
        ("a redelivery", |client| client.receive(delivery(0, 1, 2, 5)), 1),
        ("another delivery", |client| client.receive(delivery(0, 9, 2, 5)), 0),
        ("a delivery after a seek", |client| client.receive(delivery(0, 9, 2, 6)), 2),
        ("a delivery of a new leader", |client| client.receive(delivery(0, 9, 3, 1)), 2),
        ("a new epoch", |client| begin_epoch(client, &[]), 2),
        ("a new epoch that keeps one", |client| begin_epoch(client, &range(1, 1, 2, 5)), 1),
    ];
    for (name, action, freed) in cases {
        let mut client = Client::with_window(3);
        for (partition, offset) in [(0, 0), (0, 1), (1, 0)] {
            client.receive(delivery(partition, offset, 2, 5));
        }
        client.take();
        action(&mut client);
        action(&mut client);
        assert_eq!(client.session.free_slots(), freed, "{name}");
    }
}

#[test]
fn a_missed_deadline_frees_a_delivery_unless_it_was_extended() {
    let mut client = Client::with_window(2);
    let start = client.now;
    client.receive(delivery(0, 0, 1, 1));
    client.receive(delivery(0, 1, 1, 1));
    client.take();
    client.session.extend(&range(1, 1, 1, 1), start + DEADLINE);
    client.session.extend(&range(0, 0, 0, 1), start + DEADLINE);
    for (now, free, next) in [(0, 0, Some(1)), (1, 1, Some(2)), (2, 2, None)] {
        client.now = start + DEADLINE * now;
        client.take();
        assert_eq!(client.session.free_slots(), free);
        assert_eq!(client.session.next_deadline(client.now), next.map(|deadlines| start + DEADLINE * deadlines));
    }
}

#[test]
fn the_last_delivery_can_exceed_the_byte_limit() {
    let mut client = Client::new(FlowControl::Window { events: 100, bytes: 15 }, None, false);
    (0..3).for_each(|partition| client.receive(event(partition)));
    assert_eq!(client.take(), [0, 1]);
    client.settle(0);
    assert_eq!(client.take(), [2]);
}

#[test]
fn a_withdrawn_request_admits_one_delivery_for_a_short_time() {
    for (wait, taken) in [(Duration::ZERO, vec![0]), (REQUEST_LIFETIME, vec![])] {
        let mut client = Client::with_window(0);
        client.session.resize(5, client.now);
        client.session.resize(0, client.now);
        client.now += wait;
        (0..2).for_each(|partition| client.receive(event(partition)));
        assert_eq!((client.take(), client.session.grants(client.now)), (taken, vec![]));
    }
}

#[test]
fn credit_for_one_event_at_a_time_reaches_every_shard() {
    let mut client = Client::new(FlowControl::Credit(0), None, false);
    let mut counts = [0; 8];
    for offset in 0..80 {
        client.session.add_credit(1);
        let mut taken = client.take();
        for (shard, _) in client.session.grants(client.now) {
            client.receive(delivery(shard as u32, offset, 1, 1));
        }
        taken.extend(client.take());
        taken.into_iter().for_each(|partition| counts[partition as usize] += 1);
    }
    assert_eq!(counts, [10; 8]);
}

#[test]
fn a_suspect_waits_for_earlier_deliveries_and_later_ones_return_to_the_group() {
    let mut client = Client::with_window(10);
    [event(0), suspect(1), event(2)].into_iter().for_each(|delivery| client.receive(delivery));
    assert_eq!(client.take(), [0]);
    client.now = client.session.next_deadline(client.now).expect("deliveries are waiting");
    assert_eq!(client.session.release_overdue(client.now), [event(2)]);

    client.settle(0);
    assert_eq!((client.take(), &client.reports[..]), (vec![1], &[(1, true)][..]));
    assert_eq!(client.session.grants(client.now), []);
    client.receive(event(3));
    assert!(client.take().is_empty());
    client.settle(1);
    assert_eq!(client.take(), [3]);
}

#[test]
fn a_suspect_of_a_shared_session_blocks_only_other_suspects() {
    let mut client = Client::new(FlowControl::Credit(10), None, true);
    [event(0), suspect(1), suspect(2), event(3)].into_iter().for_each(|delivery| client.receive(delivery));
    assert_eq!(client.take(), [0, 1, 3]);
    assert!(!client.session.grants(client.now).is_empty());
    client.settle(1);
    assert_eq!((client.take(), client.reports), (vec![2], vec![(1, true), (2, true)]));
}

#[test]
fn a_last_attempt_is_sole_until_another_event_follows() {
    let mut client = Client::new(FlowControl::Credit(10), Some(1), false);
    (0..3).for_each(|partition| client.receive(event(partition)));
    assert_eq!((client.take(), client.reports), (vec![0, 1, 2], vec![(0, true), (0, false)]));
}

#[test]
fn no_sequence_of_frames_overfills_the_window_or_leaks_a_slot() {
    for seed in 0..100 {
        let mut rng = SeededRng::new(seed);
        let mut client = Client::with_window(8);
        for _ in 0..200 {
            let next = delivery(rng.below(2) as u32, rng.below(12), rng.below(2), rng.below(3) as u32);
            let ranges = range(next.offset, rng.below(12), next.epoch, next.dispatch);
            match rng.below(8) {
                0 => client.session.settle(&ranges),
                1 => client.session.extend(&ranges, client.now),
                2 => drop(client.session.begin_epoch(&EpochFrame::default(), client.now)),
                3 => client.now += DEADLINE / 4,
                4 => client.receive(Delivery { suspect: true, ..next }),
                _ => client.receive(next),
            }
            client.take();
            client.session.release_overdue(client.now);
            let unsettled = client.session.unsettled();
            assert!(unsettled.len() <= 8 && unsettled.bytes() == unsettled.len() as u64 * 10, "seed {seed}");
            assert!(client.session.is_idle() || client.session.next_deadline(client.now).is_some(), "seed {seed}");
        }
        client.session.release_all();
        client.now += DEADLINE * 2;
        client.take();
        assert!(client.session.is_idle(), "seed {seed}");
    }
}
