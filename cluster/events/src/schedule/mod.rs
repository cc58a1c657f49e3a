//! When a schedule fires: its ticks, and what becomes of those that were missed.
//!
//! Only the owner of the schedule's partition asks. What it finds goes into the shard's log as a tick with a number and a time,
//! so replicas with other time-zone data agree all the same.

mod when;

use weft_proto::internal::v1::ScheduleRecord;
use weft_proto::v1::{CatchUp, Event, Schedule};

pub use when::{When, WhenError};

use weft_cluster_base::ids::Millis;

/// A tick that could not be published for so long was missed: `CatchUp` decides. Longer than any failover.
pub const MISSED_AFTER_MS: i64 = 10_000;
/// The same, of a schedule that names no number.
pub const CATCH_UP_DEFAULT: u32 = 100;

/// What a schedule does about ticks that were missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missed {
    /// Publishes the newest of them, at most so many, oldest first.
    Newest(u32),
    /// Leaves them out.
    Skip,
}

impl Missed {
    /// As a schedule has it; what is absent is the default.
    pub fn of(schedule: &Schedule) -> Missed {
        match (schedule.catch_up(), schedule.catch_up_max) {
            (CatchUp::None, _) => Missed::Skip,
            (CatchUp::Unspecified | CatchUp::Last, _) => Missed::Newest(1),
            (CatchUp::All, 0) => Missed::Newest(CATCH_UP_DEFAULT),
            (CatchUp::All, max) => Missed::Newest(max),
        }
    }
}

/// The time of the next tick: later than `after`, the last one. It is to be published at once if that is not after `now`.
/// `None`: there is none any more.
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

/// A schedule as its owner goes by it.
#[derive(Clone, Debug)]
pub struct Plan {
    when: When,
    missed: Missed,
    /// What was due before does not count.
    since: Millis,
    paused: bool,
}

impl Plan {
    /// Reads what the registry holds.
    ///
    /// # Errors
    /// This version does not understand its times; they were checked by the one that made it.
    pub fn of(record: &ScheduleRecord) -> Result<Plan, WhenError> {
        let schedule = record.schedule.clone().unwrap_or_default();
        let created = Millis(schedule.created_ms);
        let when = When::of(schedule.when.as_ref(), created)?;
        // A time for once counts even if it was over when the schedule was made, but not if it was slept through in a pause.
        let slept = record.since_ms != schedule.created_ms;
        let since = if matches!(when, When::At(_)) && !slept { Millis(0) } else { Millis(record.since_ms) };
        Ok(Plan { when, missed: Missed::of(&schedule), since, paused: schedule.paused })
    }

    /// The time of the tick after the one at `last` (0: none yet); it is due if that is not after `now`. `None`: there is none.
    pub fn next(&self, last: Millis, now: Millis) -> Option<Millis> {
        if self.paused { None } else { next(&self.when, self.missed, last.max(self.since), now) }
    }
}

/// The header with a schedule's name, in what it publishes.
pub const SCHEDULE: &str = "weft-schedule";
/// The header with the number of the tick.
pub const TICK: &str = "weft-tick";
/// The header with the time that the tick is for, in milliseconds since 1970.
pub const TICK_MS: &str = "weft-tick-ms";

/// What a tick publishes.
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
