//! Computes when a schedule fires, and which missed ticks are caught up.
//!
//! Only the leader of the schedule's partition evaluates this. It writes each tick to the shard's log with a number and
//! a time, so replicas agree even if their time zone data differs.

mod when;

use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::ScheduleRecord;
use weft_proto::v1::{CatchUp, Event, Schedule};

pub use when::{When, WhenError};

/// A tick that is this late counts as missed, and `CatchUp` applies. Longer than any failover.
pub const MISSED_AFTER_MS: i64 = 10_000;
/// The default `catch_up_max`.
pub const CATCH_UP_DEFAULT: u32 = 100;

/// A schedule's policy for missed ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missed {
    /// Publish at most this many of the newest missed ticks, oldest first.
    Newest(u32),
    /// Skip them.
    Skip,
}

impl Missed {
    /// Returns a schedule's policy, with defaults applied.
    pub fn of(schedule: &Schedule) -> Missed {
        match (schedule.catch_up(), schedule.catch_up_max) {
            (CatchUp::None, _) => Missed::Skip,
            (CatchUp::Unspecified | CatchUp::Last, _) => Missed::Newest(1),
            (CatchUp::All, 0) => Missed::Newest(CATCH_UP_DEFAULT),
            (CatchUp::All, max) => Missed::Newest(max),
        }
    }
}

/// Returns the time of the first tick to publish after the one at `after`, or `None` if there is none. It is due if
/// that time is not after `now`.
pub fn next(when: &When, missed: Missed, after: Millis, now: Millis) -> Option<Millis> {
    let next = when.after(after)?;
    let late = Millis(now.0.saturating_sub(MISSED_AFTER_MS));
    if next > late {
        return Some(next);
    }
    let Missed::Newest(count) = missed else { return when.after(late) };
    let mut first = when.before(Millis(late.0 + 1)).filter(|last| *last > after).unwrap_or(next);
    for _ in 1..count {
        match when.before(first).filter(|earlier| *earlier > after) {
            Some(earlier) => first = earlier,
            None => break,
        }
    }
    Some(first)
}

/// A parsed schedule, as its leader runs it.
#[derive(Clone, Debug)]
pub struct Plan {
    when: When,
    missed: Missed,
    /// Ticks before this time are ignored.
    since: Millis,
    paused: bool,
}

impl Plan {
    /// Parses a schedule's registry record.
    ///
    /// # Errors
    /// This version cannot parse the times, which the version that created the schedule accepted.
    pub fn of(record: &ScheduleRecord) -> Result<Plan, WhenError> {
        let schedule = record.schedule.clone().unwrap_or_default();
        let created = Millis(schedule.created_ms);
        let when = When::of(schedule.when.as_ref(), created)?;
        // A one-time schedule fires even if its time had passed when it was created, but not if it passed during a
        // pause.
        let slept = record.since_ms != schedule.created_ms;
        let since = if matches!(when, When::At(_)) && !slept { Millis(0) } else { Millis(record.since_ms) };
        Ok(Plan { when, missed: Missed::of(&schedule), since, paused: schedule.paused })
    }

    /// Returns the time of the tick after the one at `last` (0 if there was none), or `None` if there is none. It is
    /// due if that time is not after `now`.
    pub fn next(&self, last: Millis, now: Millis) -> Option<Millis> {
        if self.paused { None } else { next(&self.when, self.missed, last.max(self.since), now) }
    }
}

/// The header with the schedule's name, on each event that it publishes.
pub const SCHEDULE: &str = "weft-schedule";
/// The header with the number of the tick.
pub const TICK: &str = "weft-tick";
/// The header with the time that the tick is for, in milliseconds since 1970.
pub const TICK_MS: &str = "weft-tick-ms";

/// Builds the event that a tick publishes.
pub fn event(schedule: &Schedule, number: u64, at: Millis) -> Event {
    let mut event = schedule.event.clone().unwrap_or_default();
    if event.id.is_empty() {
        event.id = format!("{}/{number}", schedule.name);
    }
    event.headers.extend([
        (SCHEDULE.to_owned(), schedule.name.clone()),
        (TICK.to_owned(), number.to_string()),
        (TICK_MS.to_owned(), at.0.to_string()),
    ]);
    event
}

#[cfg(test)]
mod tests;
