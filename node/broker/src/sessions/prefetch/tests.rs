//! Tests of the prefetch window.

use weft_common::rng::SeededRng;

use super::*;

const DEADLINE: Duration = Duration::from_secs(30);

fn delivery(partition: u32, offset: u64, epoch: u64, dispatch: u32) -> Delivery {
    Delivery { partition, offset, epoch, dispatch, event: vec![0; 10].into(), ..Delivery::default() }
}

fn range(first: u64, last: u64, epoch: u64, dispatch: u32) -> [OffsetRange; 1] {
    [OffsetRange { partition: 0, first, last, epoch, dispatch }]
}

fn refunded(window: &mut PrefetchWindow) -> u64 {
    window.take_refunds().values().sum()
}

#[test]
fn each_way_of_settling_frees_its_deliveries_once() {
    type Action = fn(&mut PrefetchWindow);
    let cases: [(&str, Action, u64); 11] = [
        ("an ack", |window| window.settle(&range(0, 0, 2, 5)), 1),
        ("an ack of any dispatch", |window| window.settle(&range(0, u64::MAX, 2, 0)), 2),
        ("an ack of an old epoch", |window| window.settle(&range(0, 1, 1, 5)), 0),
        ("an ack from before a seek", |window| window.settle(&range(0, 1, 2, 4)), 0),
        ("an inverted range", |window| window.settle(&range(1, 0, 2, 5)), 0),
        ("a redelivery", |window| window.supersede(&delivery(0, 1, 2, 5)), 1),
        ("another delivery", |window| window.supersede(&delivery(0, 9, 2, 5)), 0),
        ("a delivery after a seek", |window| window.supersede(&delivery(0, 9, 2, 6)), 2),
        ("a delivery of a new leader", |window| window.supersede(&delivery(0, 9, 3, 1)), 2),
        ("a new epoch", |window| window.begin_epoch(0, 3), 2),
        ("the current epoch", |window| window.begin_epoch(0, 2), 0),
    ];
    for (name, action, freed) in cases {
        let mut window = PrefetchWindow::new(3, 0);
        for (partition, offset) in [(0, 0), (0, 1), (1, 0)] {
            window.sent(&delivery(partition, offset, 2, 5), Instant::now() + DEADLINE);
        }
        action(&mut window);
        action(&mut window);
        assert_eq!((refunded(&mut window), window.has_capacity()), (freed, freed > 0), "{name}");
    }
}

#[test]
fn a_missed_deadline_frees_a_delivery_unless_it_was_extended() {
    let start = Instant::now();
    let mut window = PrefetchWindow::new(2, 0);
    window.sent(&delivery(0, 0, 1, 1), start + DEADLINE);
    window.sent(&delivery(0, 1, 1, 1), start + DEADLINE);
    window.extend(&range(1, 1, 1, 1), start + DEADLINE * 2);
    window.extend(&range(0, 0, 0, 1), start + DEADLINE * 2);
    for (now, freed, next) in [(0, 0, Some(1)), (1, 1, Some(2)), (2, 1, None)] {
        window.expire(start + DEADLINE * now);
        assert_eq!(refunded(&mut window), freed);
        assert_eq!(window.expire_at(), next.map(|deadlines| start + DEADLINE * deadlines));
    }
}

#[test]
fn the_last_delivery_can_exceed_the_byte_limit() {
    let mut window = PrefetchWindow::new(100, 15);
    for (offset, has_capacity) in [(0, true), (1, false)] {
        window.sent(&delivery(0, offset, 1, 1), Instant::now() + DEADLINE);
        assert_eq!(window.has_capacity(), has_capacity);
    }
    window.settle(&range(0, 0, 1, 1));
    assert!(window.has_capacity());
}

#[tokio::test(start_paused = true)]
async fn a_withdrawn_request_admits_one_delivery_for_a_short_time() {
    let mut window = PrefetchWindow::new(0, 0);
    let ask_and_withdraw = |window: &mut PrefetchWindow, size| {
        window.resize(size);
        window.resize(0);
        assert_eq!((window.has_capacity(), window.free()), (true, 0));
    };
    ask_and_withdraw(&mut window, 5);
    window.sent(&delivery(0, 0, 1, 1), Instant::now() + DEADLINE);
    assert!(!window.has_capacity());

    ask_and_withdraw(&mut window, 2);
    tokio::time::sleep(REQUEST_LIFETIME).await;
    assert!(!window.has_capacity());
}

#[test]
fn every_delivery_is_refunded_exactly_once() {
    for seed in 0..100 {
        let mut rng = SeededRng::new(seed);
        let mut window = PrefetchWindow::new(8, 0);
        let mut now = Instant::now();
        let mut owed = 0;
        for _ in 0..200 {
            let next = delivery(rng.below(2) as u32, rng.below(12), rng.below(2), rng.below(3) as u32);
            let ranges = range(next.offset, rng.below(12), next.epoch, next.dispatch);
            match rng.below(8) {
                0 => window.settle(&ranges),
                1 => window.extend(&ranges, now + DEADLINE),
                2 => window.supersede(&next),
                3 => window.begin_epoch(next.partition, next.epoch),
                4 => now += DEADLINE / 4,
                _ if window.has_capacity() => {
                    window.sent(&next, now + DEADLINE);
                    owed += 1;
                }
                _ => {}
            }
            window.expire(now);
            owed -= refunded(&mut window);
            assert_eq!((window.unsettled.len() as u64, window.bytes), (owed, owed * 10), "seed {seed}");
            assert!(owed <= 8 && (owed == 0 || window.expire_at().is_some()), "seed {seed}");
        }
        window.expire(now + DEADLINE);
        assert_eq!(refunded(&mut window), owed, "seed {seed}");
    }
}
