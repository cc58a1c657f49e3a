//! The last hour of rates, errors, latencies and lag, in bounded memory.
//!
//! A series stores only the samples in which something happened, so idle topics, groups and services take no space.

mod dead_letters;
mod recorder;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_base::history::GAP_OFFSETS_MIN;
use weft_proto::v1::{FailingEvent, TrafficReport, TrafficStats};

use crate::health::{GroupState, TREND_SAMPLES};
use dead_letters::DeadLetterGrowth;
pub use dead_letters::DeadLetterSample;
pub(crate) use recorder::Recorder;

/// Time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples in one hour.
pub(crate) const SAMPLES_MAX: u32 = 360;
/// Maximum number of services, topics and groups with a series. A series takes at most 9 KiB.
pub(crate) const SERIES_MAX: usize = 1_000;

/// The cluster's activity at one moment, across all namespaces.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// Calls of the last [`SAMPLE_INTERVAL`]; `None` if they could not be collected.
    pub traffic: Option<TrafficReport>,
    /// Events ever stored, by topic ID; `None` if a partition's owner did not respond.
    pub topics: BTreeMap<u32, Option<u64>>,
    /// The consumer groups of those topics.
    pub groups: Vec<GroupSample>,
    /// The Kafka groups that have offsets for those topics; `None` if a coordinator did not respond.
    pub kafka_groups: Option<Vec<KafkaGroupSample>>,
    /// Whether the cluster has more consumer groups than one sample covers.
    pub omits_groups: bool,
}

/// One consumer group in a [`Sample`].
#[derive(Clone, Debug, Default)]
pub struct GroupSample {
    pub id: u32,
    pub namespace: String,
    pub topic: String,
    pub name: String,
    pub is_paused: bool,
    /// Whether its events are pushed to a handler.
    pub has_handler: bool,
    /// `None` if a partition's owner did not respond.
    pub progress: Option<GroupProgress>,
    /// `None` if its dead-letter topic does not exist, or was not sampled.
    pub dead_letters: Option<DeadLetterSample>,
}

/// One Kafka group in a [`Sample`].
#[derive(Clone, Debug, Default)]
pub struct KafkaGroupSample {
    pub namespace: String,
    pub name: String,
    /// The topics that it has offsets for.
    pub topics: Vec<String>,
    /// Summed over its topics. `None` if a partition's owner did not respond.
    pub progress: Option<GroupProgress>,
}

impl KafkaGroupSample {
    pub(crate) fn key(&self) -> SeriesKey {
        SeriesKey::KafkaGroup(self.namespace.clone(), self.name.clone())
    }
}

/// A consumer group's position, summed over all partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupProgress {
    /// Stored events that are not acked.
    pub lag: u64,
    /// Events ever acked or skipped.
    pub handled: u64,
    pub has_consumers: bool,
    /// The event that keeps failing, if there is one.
    pub failing: Option<FailingEvent>,
}

/// The subject of a series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SeriesKey {
    /// All calls. Its latencies are those of the slowest service.
    Calls,
    /// All sampled topics and groups.
    Events,
    /// A service, by namespace and name.
    Service(String, String),
    Topic(u32),
    Group(u32),
    /// A Kafka group, by namespace and ID.
    KafkaGroup(String, String),
}

/// One sample of a series. An unknown value is NaN.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Point {
    /// Calls, stored events or handled events per second.
    pub(crate) rate: f32,
    /// Failed and rejected calls per second.
    pub(crate) errors: f32,
    /// Latencies in seconds.
    pub(crate) p50: f32,
    pub(crate) p99: f32,
    pub(crate) lag: f32,
}

impl Point {
    const UNKNOWN: Point = Point { rate: f32::NAN, errors: f32::NAN, p50: f32::NAN, p99: f32::NAN, lag: f32::NAN };

    fn of_calls(stats: &TrafficStats) -> Point {
        let error_share = (stats.failures + stats.rejections) as f64 / stats.calls.max(1) as f64;
        Point {
            rate: stats.calls_per_second as f32,
            errors: (stats.calls_per_second * error_share) as f32,
            p50: stats.p50_us as f32 / 1e6,
            p99: stats.p99_us as f32 / 1e6,
            lag: 0.0,
        }
    }

    fn is_active(&self) -> bool {
        self.rate > 0.0 || self.lag > 0.0
    }
}

/// The recorded samples.
#[derive(Default)]
pub(crate) struct History {
    /// The time of the first sample, from which ticks are counted.
    start: Option<Instant>,
    /// The ticks that were sampled, and whether a series without a point at that tick is known to have been idle.
    ticks: VecDeque<(u32, bool)>,
    series: BTreeMap<SeriesKey, VecDeque<(u32, Point)>>,
    /// The previous reading of each topic's and group's counter.
    counters: BTreeMap<SeriesKey, Option<(Instant, u64)>>,
    /// The groups of the latest sample.
    pub(crate) groups: Vec<GroupSample>,
    pub(crate) kafka_groups: Vec<KafkaGroupSample>,
    pub(crate) omits_groups: bool,
    pub(crate) dead_letters: DeadLetterGrowth,
}

impl History {
    /// Adds a sample. Returns the number of active subjects that were omitted because of [`SERIES_MAX`].
    pub(crate) fn add(&mut self, now: Instant, mut sample: Sample) -> usize {
        let tick = self.tick_at(now);
        if self.ticks.back().is_some_and(|(last, _)| *last >= tick) {
            return 0;
        }
        self.start.get_or_insert(now);
        self.expire(tick);
        self.dead_letters.add(tick, &sample);
        // Groups whose coordinator is silent have an unknown lag. Dropping them would look like progress.
        let unknown = |group| KafkaGroupSample { progress: None, ..group };
        sample.kafka_groups.get_or_insert_with(|| self.kafka_groups.drain(..).map(unknown).collect());

        let points = [call_points(sample.traffic.as_ref()), self.event_points(now, &sample)].concat();
        let omitted = points.into_iter().map(|(key, point)| usize::from(!self.push(key, tick, point))).sum();
        let has_all_calls = sample.traffic.is_some_and(|report| !report.truncated);
        self.ticks.push_back((tick, has_all_calls && omitted == 0));
        self.groups = sample.groups;
        self.kafka_groups = sample.kafka_groups.unwrap_or_default();
        self.omits_groups = sample.omits_groups;
        omitted
    }

    /// Returns one point per [`SAMPLE_INTERVAL`] up to the latest sample, oldest first. Returns none for a topic or group
    /// that the samples do not cover.
    pub(crate) fn points(&self, key: &SeriesKey) -> Vec<Point> {
        self.latest(key, SAMPLES_MAX)
    }

    /// Returns at most the last `count` of [`History::points`].
    pub(crate) fn latest(&self, key: &SeriesKey, count: u32) -> Vec<Point> {
        let Some(((first, _), (last, _))) = self.ticks.front().zip(self.ticks.back()) else { return Vec::new() };
        if matches!(key, SeriesKey::Topic(_) | SeriesKey::Group(_) | SeriesKey::KafkaGroup(..))
            && !self.counters.contains_key(key)
        {
            return Vec::new();
        }
        let first = (last + 1).saturating_sub(count).max(*first);
        let mut points = vec![Point::UNKNOWN; (last + 1 - first) as usize];
        for (tick, is_complete) in self.ticks.iter().rev().take_while(|(tick, _)| *tick >= first) {
            if *is_complete {
                points[(tick - first) as usize] = Point::default();
            }
        }
        for (tick, point) in self.series.get(key).into_iter().flatten().rev().take_while(|(tick, _)| *tick >= first) {
            points[(tick - first) as usize] = *point;
        }
        points
    }

    /// Returns the state of a sampled group.
    pub(crate) fn state_of(&self, group: &GroupSample) -> GroupState {
        GroupState::of(group.is_paused, group.progress, &self.latest(&SeriesKey::Group(group.id), TREND_SAMPLES))
    }

    /// Returns the state of a sampled Kafka group.
    pub(crate) fn state_of_kafka(&self, group: &KafkaGroupSample) -> GroupState {
        GroupState::of(false, group.progress, &self.latest(&group.key(), TREND_SAMPLES))
    }

    /// Returns the number of series.
    pub(crate) fn series_count(&self) -> usize {
        self.series.len()
    }

    fn tick_at(&self, now: Instant) -> u32 {
        let elapsed = self.start.map_or(Duration::ZERO, |start| now - start);
        elapsed.div_duration_f64(SAMPLE_INTERVAL).round() as u32
    }

    fn expire(&mut self, now: u32) {
        let is_expired = |tick: u32| tick + SAMPLES_MAX <= now;
        while self.ticks.pop_front_if(|(tick, _)| is_expired(*tick)).is_some() {}
        self.series.retain(|_, points| {
            while points.pop_front_if(|(tick, _)| is_expired(*tick)).is_some() {}
            !points.is_empty()
        });
    }

    /// Returns false if the point needs a new series and there is no capacity for it.
    fn push(&mut self, key: SeriesKey, tick: u32, point: Point) -> bool {
        if let Some(points) = self.series.get_mut(&key) {
            if point != Point::default() {
                // Doubling would reserve 512 points for the 360 that are needed.
                points.reserve_exact(usize::from(points.len() == points.capacity()) * 20);
                points.push_back((tick, point));
            }
            return true;
        }
        if !point.is_active() {
            return true;
        }
        let has_capacity = self.series.len() < SERIES_MAX || matches!(key, SeriesKey::Calls | SeriesKey::Events);
        if has_capacity {
            self.series.insert(key, VecDeque::from([(tick, point)]));
        }
        has_capacity
    }

    /// Returns the points of groups, topics and their total, and keeps the counters for the next sample.
    fn event_points(&mut self, now: Instant, sample: &Sample) -> Vec<(SeriesKey, Point)> {
        let previous = std::mem::take(&mut self.counters);
        let mut rate = |key: &SeriesKey, value: Option<u64>| {
            let before = previous.get(key).copied().flatten();
            self.counters.insert(key.clone(), value.map(|value| (now, value)).or(before));
            // A group's counter falls when the group seeks backwards. Counters jump at a gap in the offsets.
            let growth = |((then, before), value): ((Instant, u64), u64)| {
                Some(
                    value.checked_sub(before).filter(|more| *more < GAP_OFFSETS_MIN)? as f32
                        / (now - then).as_secs_f32(),
                )
            };
            before.zip(value).and_then(growth).unwrap_or(f32::NAN)
        };

        let mut total = Point::default();
        let mut points = Vec::new();
        let groups = sample.groups.iter().map(|group| (SeriesKey::Group(group.id), group.progress));
        let kafka_groups = sample.kafka_groups.iter().flatten().map(|group| (group.key(), group.progress));
        for (key, progress) in groups.chain(kafka_groups) {
            let rate = rate(&key, progress.map(|progress| progress.handled));
            let lag = progress.map_or(f32::NAN, |progress| progress.lag as f32);
            total.lag += lag;
            points.push((key, Point { rate, lag, ..Point::default() }));
        }
        for (id, stored) in &sample.topics {
            let key = SeriesKey::Topic(*id);
            let rate = rate(&key, *stored);
            // A topic's first sample has no rate, which must not hide the rates of the others.
            total.rate += if stored.is_some() { rate.max(0.0) } else { f32::NAN };
            points.push((key, Point { rate, ..Point::default() }));
        }
        points.push((SeriesKey::Events, total));
        points
    }
}

/// Returns the points of the services with calls, and their total.
fn call_points(report: Option<&TrafficReport>) -> Vec<(SeriesKey, Point)> {
    let mut total = Point::default();
    let mut points = Vec::new();
    for service in report.iter().flat_map(|report| &report.services) {
        let point = service.stats.as_ref().map(Point::of_calls).unwrap_or_default();
        total.rate += point.rate;
        total.errors += point.errors;
        total.p50 = total.p50.max(point.p50);
        total.p99 = total.p99.max(point.p99);
        points.push((SeriesKey::Service(service.namespace.clone(), service.service.clone()), point));
    }
    points.push((SeriesKey::Calls, total));
    points
}
