//! The delivery settings of a consumer group, with their defaults applied.

use std::time::Duration;

use weft_common::Backoff;
use weft_proto::v1::{GroupOrder, GroupSettings};

/// Size of a partition's window, in events. The window starts at the first event that is neither committed as acked nor
/// set aside.
pub const LOOKAHEAD_EVENTS_MAX: usize = 10_000;

/// Maximum number of slow events per partition that are set aside, including the events of the same keys that wait for
/// them.
pub const ASIDE_EVENTS_MAX: usize = 50_000;

/// The default period of a rate limit.
pub const RATE_PERIOD_MS_DEFAULT: u32 = 1_000;

/// The backoff that a group gets with its delivery limit, so that five deliveries outlast an outage of a minute.
pub const LIMITED_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(2), factor: 4, max: Duration::from_secs(600), jitter: 0.5 };

/// Adds [`LIMITED_BACKOFF`] to `changes` if they give a group a delivery limit, and neither they nor its `stored` settings choose a
/// backoff. Absent values keep their meaning in stored records, so the proposer of a command does this.
pub fn add_default_backoff(changes: &mut GroupSettings, stored: &GroupSettings) {
    let gains_limit = changes.max_deliveries() > 0 && stored.max_deliveries() == 0;
    if gains_limit && !names_backoff(changes) && has_backoff(stored, Config::default().backoff) {
        let limited = Config { backoff: LIMITED_BACKOFF, ..Config::default() }.settings();
        changes.backoff_first_ms = limited.backoff_first_ms;
        changes.backoff_max_ms = limited.backoff_max_ms;
        changes.backoff_factor = limited.backoff_factor;
    }
}

/// Whether settings specify the first delay, the maximum or the factor of the backoff.
pub fn names_backoff(settings: &GroupSettings) -> bool {
    settings.backoff_first_ms.or(settings.backoff_max_ms).or(settings.backoff_factor).is_some()
}

/// Whether a group with these settings has this backoff, whatever its jitter.
pub fn has_backoff(settings: &GroupSettings, backoff: Backoff) -> bool {
    Config::of(settings).backoff.with_jitter(backoff.jitter) == backoff
}

/// A limit on deliveries per period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// At least 1.
    pub events: u32,
    pub period: Duration,
}

impl Rate {
    /// Returns the time between two deliveries, which is never zero.
    pub fn interval(self) -> Duration {
        (self.period / self.events).max(Duration::from_nanos(1))
    }
}

/// The group settings that affect delivery.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Config {
    /// An event that is not acked within this time is redelivered. Default 30 s.
    pub ack_deadline: Duration,
    /// The wait after a nack that specifies no delay. Default: doubling from 100 ms to 30 s.
    pub backoff: Backoff,
    /// An event is parked after this many failures. Default: never.
    pub max_deliveries: Option<u32>,
    /// Maximum number of events in flight per partition. Default: limited only by the window.
    pub max_in_flight: usize,
    /// Maximum number of events in flight in all partitions. Default: no limit.
    pub max_concurrent: Option<u32>,
    /// Maximum rate of deliveries from all partitions. Default: no limit.
    pub rate: Option<Rate>,
    /// Whether the values of a header take turns. Default false.
    pub is_fair: bool,
    /// Whether the events of a key are delivered one at a time, in order. Default true.
    pub keyed: bool,
    /// Whether delivery is suspended. Acks are still accepted. Default false.
    pub paused: bool,
    /// Look-ahead per partition, in events. Default `LOOKAHEAD_EVENTS_MAX`.
    pub lookahead_events: usize,
    /// Maximum number of events per partition that are set aside. Default `ASIDE_EVENTS_MAX`.
    pub aside_events: usize,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            ack_deadline: Duration::from_secs(30),
            backoff: Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30)),
            max_deliveries: None,
            max_in_flight: usize::MAX,
            max_concurrent: None,
            rate: None,
            is_fair: false,
            keyed: true,
            paused: false,
            lookahead_events: LOOKAHEAD_EVENTS_MAX,
            aside_events: ASIDE_EVENTS_MAX,
        }
    }
}

impl Config {
    /// Converts a group's settings. Absent values get their defaults, and 0 disables a limit.
    pub fn of(settings: &GroupSettings) -> Config {
        let default = Config::default();
        let ms = |ms: Option<u32>, default| ms.map_or(default, |ms| Duration::from_millis(u64::from(ms)));
        let limit = |limit: Option<u32>| limit.filter(|limit| *limit > 0);
        let period = Duration::from_millis(settings.rate_period_ms.unwrap_or(RATE_PERIOD_MS_DEFAULT).into());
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
            max_concurrent: limit(settings.max_concurrent),
            rate: limit(settings.rate_limit).map(|events| Rate { events, period }),
            is_fair: !settings.fair_header().is_empty(),
            keyed: settings.order() != GroupOrder::None,
            paused: settings.paused(),
            ..default
        }
    }

    /// Whether a limit applies to the whole group.
    pub fn is_limited(&self) -> bool {
        self.max_concurrent.is_some() || self.rate.is_some()
    }

    /// Converts back to group settings, with defaults filled in. Omits the settings of feature level 6, so that the result is valid at
    /// any level.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_deliveries_outlast_a_minute_unless_a_backoff_was_chosen() {
        let none = GroupSettings::default();
        let limit = GroupSettings { max_deliveries: Some(5), ..GroupSettings::default() };
        let own = GroupSettings { backoff_max_ms: Some(1_000), ..GroupSettings::default() };
        let both = GroupSettings { max_deliveries: Some(5), ..own.clone() };
        for (changes, stored, is_added) in [
            (&limit, &none, true),
            (&limit, &Config::default().settings(), true),
            (&none, &none, false),
            (&both, &none, false),
            (&limit, &own, false),
            (&limit, &limit, false),
        ] {
            let mut resolved = changes.clone();
            add_default_backoff(&mut resolved, stored);
            let shortest: Duration = (0..4).map(|before| Config::of(&resolved).backoff.pause(before, 0.0)).sum();
            assert_eq!(shortest > Duration::from_secs(60), is_added, "{changes:?} on {stored:?}");
            assert_eq!(resolved != *changes, is_added);
        }
    }
}
