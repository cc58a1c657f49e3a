//! The delivery settings of a consumer group, with their defaults applied.

use std::time::Duration;

use weft_common::Backoff;
use weft_proto::v1::{GroupOrder, GroupSettings};

/// Events of a partition that are looked at past the first whose ack is not committed, and that is not aside.
pub const LOOKAHEAD_EVENTS_MAX: usize = 10_000;

/// Events of a partition that have stepped aside because they take long, with those of their keys that wait for them.
pub const ASIDE_EVENTS_MAX: usize = 50_000;

/// Settings of a group, as far as delivery is concerned.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Config {
    /// An event unacked for so long is given out again. Default 30 s.
    pub ack_deadline: Duration,
    /// The waits after nacks without a delay. Default: doubling from 100 ms to 30 s.
    pub backoff: Backoff,
    /// An event that has failed so often is parked. Default: never.
    pub max_deliveries: Option<u32>,
    /// Events of a partition that may be out unacked. Default: no limit but what is looked at.
    pub max_in_flight: usize,
    /// Events of a key wait for each other. Default true.
    pub keyed: bool,
    /// Nothing is given out. Default false.
    pub paused: bool,
    /// Look-ahead per partition, in events. Default `LOOKAHEAD_EVENTS_MAX`.
    pub lookahead_events: usize,
    /// Events per partition that may step aside. Default `ASIDE_EVENTS_MAX`.
    pub aside_events: usize,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            ack_deadline: Duration::from_secs(30),
            backoff: Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30)),
            max_deliveries: None,
            max_in_flight: usize::MAX,
            keyed: true,
            paused: false,
            lookahead_events: LOOKAHEAD_EVENTS_MAX,
            aside_events: ASIDE_EVENTS_MAX,
        }
    }
}

impl Config {
    /// A group's settings; what is absent, or 0 where that says so, is the default.
    pub fn of(settings: &GroupSettings) -> Config {
        let default = Config::default();
        let ms = |ms: Option<u32>, default| ms.map_or(default, |ms| Duration::from_millis(u64::from(ms)));
        let limit = |limit: Option<u32>| limit.filter(|limit| *limit > 0);
        Config {
            ack_deadline: ms(settings.ack_deadline_ms, default.ack_deadline),
            backoff: Backoff {
                first: ms(settings.backoff_first_ms, default.backoff.first),
                factor: settings.backoff_factor.unwrap_or(default.backoff.factor),
                max: ms(settings.backoff_max_ms, default.backoff.max),
                jitter: settings.backoff_jitter.unwrap_or(default.backoff.jitter),
            },
            max_deliveries: limit(settings.max_deliveries),
            max_in_flight: limit(settings.max_in_flight).map_or(default.max_in_flight, |limit| limit as usize),
            keyed: settings.order() != GroupOrder::None,
            paused: settings.paused(),
            ..default
        }
    }

    /// As settings that name every value.
    pub fn settings(&self) -> GroupSettings {
        let ms = |time: Duration| Some(u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        let order = if self.keyed { GroupOrder::Keyed } else { GroupOrder::None };
        GroupSettings {
            ack_deadline_ms: ms(self.ack_deadline),
            max_deliveries: Some(self.max_deliveries.unwrap_or(0)),
            backoff_first_ms: ms(self.backoff.first),
            backoff_max_ms: ms(self.backoff.max),
            backoff_factor: Some(self.backoff.factor),
            backoff_jitter: Some(self.backoff.jitter),
            max_in_flight: Some(u32::try_from(self.max_in_flight).unwrap_or(0)),
            order: Some(order.into()),
            paused: Some(self.paused),
            ..GroupSettings::default()
        }
    }
}
