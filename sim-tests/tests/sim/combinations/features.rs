//! A random combination of the features of a topic, its group and its producer.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_sdk::{Client, Compression, CreateTopicRequest, GroupSettings, Partitioner, Retention, StartAt};

use crate::scenarios::ms;

pub(super) const GROUP: &str = "workers";
/// The type of the events that pass the group's filter.
pub(super) const WANTED: &str = "wanted";
/// The topics' `event_bytes_max`: small, so that events at the limit are cheap, but enough for the largest headers.
pub(super) const EVENT_BYTES_MAX: usize = 20 << 10;

/// Where a group's dead letters go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Default,
    /// A named topic that does not exist yet.
    Missing,
    /// A named topic with the same size limit, which deduplicates.
    SameLimit,
    /// A named topic that allows only small events.
    LowerLimit,
}

#[derive(Clone, Debug)]
pub(super) struct Features {
    pub(super) topic: String,
    pub(super) partitions: u32,
    pub(super) retention: Retention,
    pub(super) deduplicates: bool,
    pub(super) compression: Compression,
    pub(super) delays: bool,
    pub(super) expires: bool,
    pub(super) filters: bool,
    /// Publishers wait for the group's results.
    pub(super) awaits: bool,
    /// Failing events are nacked until they reach `max_deliveries`, instead of being parked at once.
    pub(super) limits_deliveries: bool,
    destination: Destination,
}

impl Features {
    pub(super) fn draw(number: usize, rng: &mut StdRng) -> Features {
        const DESTINATIONS: [Destination; 4] =
            [Destination::Default, Destination::Missing, Destination::SameLimit, Destination::LowerLimit];
        let retention = match rng.random_range(0..4) {
            0 => Retention::default(),
            1 => Retention { acked: Some(true), ..Retention::default() },
            2 => Retention { compacted: Some(true), ..Retention::default() },
            _ => Retention { partition_bytes: Some(64 << 10), ..Retention::default() },
        };
        let deduplicates = rng.random();
        let awaits = rng.random_bool(0.3);
        Features {
            topic: format!("mix{number}"),
            partitions: rng.random_range(1..=3),
            retention,
            deduplicates,
            compression: [Compression::None, Compression::Lz4, Compression::Zstd][rng.random_range(0..3)],
            // A publish rejects these combinations.
            delays: rng.random_bool(0.7) && !deduplicates && !awaits,
            expires: rng.random(),
            filters: rng.random(),
            awaits,
            limits_deliveries: rng.random(),
            destination: DESTINATIONS[number % DESTINATIONS.len()],
        }
    }

    /// Whether the topic may delete an event before the group has handled it.
    pub(super) fn may_drop_events(&self) -> bool {
        self.retention.compacted() || self.retention.partition_bytes() > 0
    }

    /// Creates the topic, its group and, if it is to exist in advance, the dead-letter topic.
    pub(super) async fn create(&self, client: &Client) -> Result<(), weft_sdk::Error> {
        let hour = Duration::from_secs(3_600);
        let bytes_max = EVENT_BYTES_MAX as u32;
        let topics = client.topics();
        let partitioner = if self.partitions.is_multiple_of(2) { Partitioner::Murmur2 } else { Partitioner::Weft };
        let request = CreateTopicRequest {
            name: self.topic.clone(),
            partitions: self.partitions,
            event_bytes_max: bytes_max,
            dedup_window_ms: Some(if self.deduplicates { 3_600_000 } else { 0 }),
            retention: Some(self.retention),
            partitioner: partitioner.into(),
            ..CreateTopicRequest::default()
        };
        topics.create_from(request).await?;

        let named = format!("{}-failed", self.topic);
        match self.destination {
            Destination::Default | Destination::Missing => {}
            Destination::SameLimit => drop(topics.create_with(&named, 2, bytes_max, hour).await?),
            Destination::LowerLimit => drop(topics.create_sized(&named, 1, 500).await?),
        }
        let settings = GroupSettings {
            ack_deadline_ms: Some(ms(3_000).as_millis() as u32),
            max_deliveries: self.limits_deliveries.then_some(3),
            filter: self.filters.then(|| format!("type = {WANTED}")),
            dead_letter_topic: (self.destination != Destination::Default).then_some(named),
            ..GroupSettings::default()
        };
        client.groups().create(&self.topic, GROUP, StartAt::Earliest, settings).await.map(drop)
    }
}
