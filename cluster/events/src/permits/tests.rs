//! Tests of the ledger, with shards that request permits as their dispatch tasks do.

use weft_cluster_base::testing;
use weft_common::rng::SeededRng;

use super::*;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn concurrency(limit: u32) -> Config {
    Config { max_concurrent: Some(limit), ..Config::default() }
}

fn request(shard: u32, sequence: u64, in_flight: u64, wanted: u64) -> PermitRequest {
    PermitRequest { shard, epoch: 1, sequence, in_flight, wanted, ..PermitRequest::default() }
}

/// Runs shards with endless backlogs for `length` after the warm-up. Returns the start, end and shard of each job.
fn run(config: &Config, shards: u32, job_ms_max: u64, length: Duration, seed: u64) -> Vec<(Instant, Instant, u32)> {
    let mut rng = SeededRng::new(seed);
    let origin = testing::origin();
    let mut ledger = Ledger::new(origin);
    let mut jobs = Vec::new();
    let mut states = vec![(origin, Vec::<Instant>::new()); shards as usize];
    for tick in 0..(WARM_UP + length).as_millis() as u64 {
        let now = origin + ms(tick);
        for (shard, (retry_at, ends)) in (0..).zip(&mut states) {
            let before = ends.len();
            ends.retain(|end| *end > now);
            if now < *retry_at && ends.len() == before {
                continue;
            }
            let response = ledger.request(now, config, &request(shard, tick, ends.len() as u64, 100));
            *retry_at = now + ms(response.retry_after_ms.into());
            for _ in 0..response.granted {
                let end = now + ms(1 + rng.below(job_ms_max));
                ends.push(end);
                jobs.push((now, end, shard));
            }
        }
    }
    jobs
}

#[test]
fn concurrency_is_used_but_never_exceeded_and_every_shard_gets_its_part() {
    for (seed, (limit, shards, job_ms_max)) in (0..).zip([(1, 4, 20), (3, 8, 400), (20, 3, 100), (5, 1, 50)]) {
        let length = ms(20_000);
        let jobs = run(&concurrency(limit), shards, job_ms_max, length, seed);
        let mut changes: Vec<_> = jobs.iter().flat_map(|(start, end, _)| [(*start, 1), (*end, -1)]).collect();
        changes.sort_unstable();
        let running = changes.iter().scan(0, |running, (_, change)| {
            *running += change;
            Some(*running)
        });
        assert_eq!(running.max(), Some(i64::from(limit)));

        let busy: Duration = jobs.iter().map(|(start, end, _)| *end - *start).sum();
        assert!(busy > length * limit * 2 / 3, "{busy:?} with a limit of {limit}");
        for shard in 0..shards {
            let own = jobs.iter().filter(|job| job.2 == shard).count();
            assert!(own * 3 * shards as usize > jobs.len(), "shard {shard} ran {own} of {}", jobs.len());
        }
    }
}

#[test]
fn a_rate_is_reached_and_holds_in_every_period() {
    for (seed, (events, period_ms, shards)) in (0..).zip([(10, 1_000, 4), (500, 1_000, 3), (6, 10_000, 5)]) {
        let period = ms(period_ms);
        let config = Config { rate: Some(Rate { events, period }), ..Config::default() };
        let jobs = run(&config, shards, 30, period * 5, seed);
        let expected = events as usize * 5;
        assert!(jobs.len() * 100 >= expected * 95, "{} of {expected}", jobs.len());

        let allowed = 1 + (u128::from(events) * (period + BURST).as_millis() / period.as_millis()) as usize;
        for (index, (start, ..)) in jobs.iter().enumerate() {
            let in_period = jobs[index..].partition_point(|job| job.0 < *start + period);
            assert!(in_period <= allowed, "{in_period} in one period, with a limit of {events}");
        }
        assert!((0..shards).all(|shard| jobs.iter().any(|job| job.2 == shard)));
    }
}

#[test]
fn a_new_coordinator_learns_of_running_jobs_before_it_grants() {
    let origin = testing::origin();
    let mut ledger = Ledger::new(origin);
    let config = concurrency(3);
    assert_eq!(ledger.request(origin, &config, &request(0, 1, 0, 5)).granted, 0);
    ledger.request(origin + REPORT_INTERVAL, &config, &request(1, 1, 2, 0));
    assert_eq!(ledger.request(origin + WARM_UP, &config, &request(0, 2, 0, 5)).granted, 1);
}

#[test]
fn deliveries_count_until_a_later_report_or_their_expiry() {
    let origin = testing::origin();
    let now = origin + WARM_UP;
    let mut ledger = Ledger::new(origin);
    let config = concurrency(2);
    assert_eq!(ledger.request(now, &config, &request(0, 5, 0, 2)).granted, 2);
    // A delayed request does not undo the grant.
    assert_eq!(ledger.request(now, &config, &request(0, 4, 0, 1)).granted, 0);
    assert_eq!(ledger.request(now, &config, &request(1, 1, 0, 2)).granted, 0);

    // The shard's next leader has inherited one delivery.
    ledger.request(now, &config, &PermitRequest { epoch: 2, ..request(0, 1, 1, 0) });
    assert_eq!(ledger.request(now, &config, &request(1, 2, 0, 2)).granted, 1);
    assert_eq!(ledger.request(now + REPORT_LIFETIME, &config, &request(1, 3, 0, 2)).granted, 2);
}

#[test]
fn a_raised_rate_applies_at_once() {
    let origin = testing::origin();
    let now = origin + WARM_UP;
    let mut ledger = Ledger::new(origin);
    let rate = |events| Config { rate: Some(Rate { events, period: ms(3_600_000) }), ..Config::default() };
    assert_eq!(ledger.request(now, &rate(1), &request(0, 1, 0, 9)).granted, 1);
    assert_eq!(ledger.request(now + ms(60_000), &rate(1), &request(0, 2, 0, 9)).granted, 0);
    assert_eq!(ledger.request(now + ms(60_000), &rate(3_600), &request(0, 3, 0, 9)).granted, 1);
}

#[test]
fn a_released_delivery_returns_its_permit_but_allows_no_burst() {
    let origin = testing::origin();
    let mut ledger = Ledger::new(origin);
    let config = Config { rate: Some(Rate { events: 1, period: ms(10_000) }), ..Config::default() };
    let granted = [(2_000, 0), (3_000, 1), (4_000, 5), (13_000, 0), (14_000, 0)].map(|(at_ms, released)| {
        ledger.request(origin + ms(at_ms), &config, &PermitRequest { released, ..request(0, at_ms, 0, 9) }).granted
    });
    assert_eq!(granted, [1, 1, 1, 0, 1]);
}

#[test]
fn shards_retry_sooner_while_deliveries_are_released() {
    let origin = testing::origin();
    let mut ledger = Ledger::new(origin);
    let config = Config { rate: Some(Rate { events: 1, period: ms(60_000) }), ..Config::default() };
    let waits = [(2_000, 0), (3_000, 1), (12_000, 0), (13_000, 0)].map(|(at_ms, released)| {
        let request = PermitRequest { released, ..request(0, at_ms, 0, 9) };
        ms(ledger.request(origin + ms(at_ms), &config, &request).retry_after_ms.into())
    });
    assert_eq!(waits, [REPORT_INTERVAL, RETRY_INTERVAL, RETRY_INTERVAL, REPORT_INTERVAL]);
}

#[test]
fn a_request_can_be_repeated_until_it_is_granted() {
    let origin = testing::origin();
    let mut ledger = Ledger::new(origin);
    let mut granted = |request| ledger.request(origin + WARM_UP, &concurrency(1), &request).granted;
    assert_eq!([request(0, 1, 0, 1), request(1, 1, 0, 1), request(1, 1, 0, 1)].map(&mut granted), [1, 0, 0]);
    assert_eq!([request(0, 2, 0, 0), request(1, 1, 0, 1), request(1, 1, 0, 1)].map(&mut granted), [0, 1, 0]);
    assert_eq!(granted(request(0, 3, 0, 1)), 0, "the repetition has not undone the grant");
}
