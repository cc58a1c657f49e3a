//! Tests of the history's rates, gaps and limits.

use weft_proto::v1::ServiceTraffic;

use super::*;

fn calls(services: impl IntoIterator<Item = (String, u64)>) -> Sample {
    let service = |(service, calls): (String, u64)| {
        let calls_per_second = calls as f64 / 10.0;
        let stats = TrafficStats { calls, failures: calls / 2, calls_per_second, ..TrafficStats::default() };
        ServiceTraffic { service, stats: Some(stats), ..ServiceTraffic::default() }
    };
    let services = services.into_iter().map(service).collect();
    Sample { traffic: Some(TrafficReport { services, ..TrafficReport::default() }), ..Sample::default() }
}

fn service(name: &str) -> SeriesKey {
    SeriesKey::Service(String::new(), name.to_owned())
}

fn rates(history: &History, key: &SeriesKey) -> Vec<Option<f32>> {
    history.points(key).iter().map(|point| Some(point.rate).filter(|rate| !rate.is_nan())).collect()
}

#[test]
fn rates_follow_counters_and_have_gaps_where_owners_did_not_respond() {
    let start = Instant::now();
    let mut history = History::default();
    for (tick, stored) in [(0, Some(100)), (1, Some(150)), (2, None), (3, Some(350)), (5, Some(350))] {
        history.add(start + SAMPLE_INTERVAL * tick, Sample { topics: [(7, stored)].into(), ..calls([]) });
    }
    assert_eq!(rates(&history, &SeriesKey::Topic(7)), [Some(0.0), Some(5.0), None, Some(10.0), None, Some(0.0)]);
    assert_eq!(rates(&history, &SeriesKey::Events), rates(&history, &SeriesKey::Topic(7)));
    assert_eq!(history.points(&SeriesKey::Topic(8)), [], "a topic that is not sampled has no history");
}

#[test]
fn an_idle_cluster_has_no_series() {
    let start = Instant::now();
    let mut history = History::default();
    for tick in 0..3 {
        let group = GroupSample { progress: Some(GroupProgress::default()), ..GroupSample::default() };
        let sample = Sample { topics: [(7, Some(100))].into(), groups: vec![group], ..calls([]) };
        history.add(start + SAMPLE_INTERVAL * tick, sample);
    }
    assert_eq!(history.series_count(), 0);
}

#[test]
fn series_are_limited_and_expire_after_an_hour() {
    let start = Instant::now();
    let mut history = History::default();
    let many = calls((0..SERIES_MAX + 5).map(|number| (format!("{number:04}"), 20)));
    assert_eq!(history.add(start, many), 5);
    assert_eq!(rates(&history, &service("0000")), [Some(2.0)]);
    assert_eq!(rates(&history, &service("1004")), [None], "an omitted service is not shown as idle");
    assert_eq!(history.points(&SeriesKey::Calls)[0].errors, 1_005.0, "the total includes omitted services");

    assert_eq!(history.add(start + SAMPLE_INTERVAL * SAMPLES_MAX, calls([("new".to_owned(), 20)])), 0);
    assert_eq!(history.series_count(), 2);
}

#[test]
fn matches_a_dense_model_for_any_pattern_of_activity() {
    for seed in 1..=8_u64 {
        let start = Instant::now();
        let mut history = History::default();
        let mut model = Vec::new();
        let mut random = seed;
        for tick in 0..1_000 {
            random = weft_batch::key_hash(&random.to_le_bytes());
            // Some ticks are missed, and some have no calls.
            let count = (tick == 0 || !random.is_multiple_of(7)).then_some(random % seed * 10);
            model.push(count.map(|count| count as f32 / 10.0));
            let Some(count) = count else { continue };
            history.add(start + SAMPLE_INTERVAL * tick, calls([("a".to_owned(), count)]));

            let hour = &model[model.len().saturating_sub(SAMPLES_MAX as usize)..];
            let expected: Vec<_> = hour.iter().copied().skip_while(Option::is_none).collect();
            assert_eq!(rates(&history, &service("a")), expected, "seed {seed}, tick {tick}");
            assert!(history.series.values().all(|points| points.capacity() <= SAMPLES_MAX as usize + 20));
        }
    }
}

#[test]
fn kafka_groups_count_towards_the_total_lag_and_survive_a_silent_coordinator() {
    let start = Instant::now();
    let mut history = History::default();
    let progress = |lag| Some(GroupProgress { lag, ..GroupProgress::default() });
    let kafka = KafkaGroupSample { name: "etl".into(), progress: progress(500), ..KafkaGroupSample::default() };
    let native = GroupSample { progress: progress(7), ..GroupSample::default() };
    for (tick, kafka_groups) in (0..).zip([Some(vec![kafka.clone()]), None, Some(vec![kafka]), Some(Vec::new())]) {
        history.add(start + SAMPLE_INTERVAL * tick, Sample { groups: vec![native.clone()], kafka_groups, ..calls([]) });
    }
    let lags = history.points(&SeriesKey::Events).into_iter().map(|point| Some(point.lag).filter(|lag| !lag.is_nan()));
    assert_eq!(lags.collect::<Vec<_>>(), [Some(507.0), None, Some(507.0), Some(7.0)]);
    assert!(history.kafka_groups.is_empty());
}

#[test]
fn dead_letters_are_growing_for_five_minutes_or_until_they_are_resolved() {
    let start = Instant::now();
    let growth = |history: &mut History, tick: u32, stored: u64, unresolved: u64| {
        let dead_letters = Some(DeadLetterSample { topic: 9, unresolved });
        let group = GroupSample { dead_letters, ..GroupSample::default() };
        let sample = Sample { topics: [(9, Some(stored))].into(), groups: vec![group.clone()], ..calls([]) };
        history.add(start + SAMPLE_INTERVAL * tick, sample);
        history.dead_letters.of(&group)
    };
    assert_eq!(growth(&mut History::default(), 0, 40, 40), None, "they may be old");

    let mut history = History::default();
    history.add(start, calls([]));
    assert_eq!(growth(&mut history, 1, 3, 3), Some(3), "the topic is new");
    assert_eq!(growth(&mut history, 2, 5, 5), Some(5));
    assert_eq!(growth(&mut history, 3, 5, 0), None);
    assert_eq!(growth(&mut history, 3 + TREND_SAMPLES, 5, 5), None);
    assert_eq!(growth(&mut history, 4 + TREND_SAMPLES, 6, 6), Some(1));
}
