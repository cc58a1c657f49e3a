//! Validation of schedules.

use weft_cluster_base::ids::Millis;
use weft_cluster_events::schedule::{self, Plan, When};
use weft_proto::internal::v1::ScheduleRecord;
use weft_proto::v1::{Error, Schedule};

use super::{event, invalid, name, topic};

/// Checks a schedule that is created at `now`: it must fire, its event must fit `event_bytes_max`, and its ticks must be at least
/// `interval_ms_min` apart.
pub fn schedule(schedule: &Schedule, now: Millis, interval_ms_min: i64, event_bytes_max: u32) -> Result<(), Error> {
    name("schedule", &schedule.name)?;
    topic(&schedule.namespace, &schedule.topic)?;
    let when = When::of(schedule.when.as_ref(), now).map_err(|error| invalid(error.to_string()))?;
    when.check(now, interval_ms_min).map_err(|error| invalid(error.to_string()))?;
    if schedule.event.as_ref().is_some_and(|event| event.deliver_at_ms != 0) {
        return Err(invalid(
            "event.deliver_at_ms is set, but the schedule determines when its event is published: omit it",
        ));
    }
    event(&schedule::event(schedule, u64::MAX, Millis(i64::MAX)), event_bytes_max)
}

/// Parses the timing of a stored schedule.
pub fn plan(record: &ScheduleRecord) -> Result<Plan, Error> {
    Plan::of(record).map_err(|error| invalid(error.to_string()))
}
