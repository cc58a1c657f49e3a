//! Restores a topic's schedules, and the numbers of their ticks.

use weft_proto::v1::schedule::When;
use weft_proto::v1::{RestoredTicks, Schedule};
use weft_sdk::ErrorCode;

use super::definitions::refusal;
use super::plan::{Method, TopicRestore};
use super::{RestoreReport, retry_unknown_outcome};
use crate::error::Error;
use crate::manifest::Ticks;
use crate::message::read;

/// Creates the schedules that can still fire after `now_ms`, which is Unix time in milliseconds. They stay paused until [`resume`].
pub(super) async fn create_paused(
    target: &TopicRestore,
    now_ms: i64,
    restored: &mut RestoreReport,
) -> Result<(), Error> {
    for schedule in &target.source.schedules {
        let schedule: Schedule = read(schedule).map_err(Error::Damaged)?;
        let ticks = target.source.ticks.get(&schedule.name);
        let subject = format!("schedule {}", schedule.name);
        if is_over(&schedule, now_ms) {
            continue;
        }
        let schedule = Schedule { paused: true, ..schedule };
        let created = match ticks.filter(|_| target.method == Method::Exact) {
            Some(ticks) => continue_after(target, schedule, ticks).await,
            None => create(target, schedule).await,
        };
        restored.refused.extend(refusal(subject, created));
    }
    Ok(())
}

/// Resumes the schedules that were running.
pub(super) async fn resume(target: &TopicRestore, now_ms: i64, restored: &mut RestoreReport) -> Result<(), Error> {
    for schedule in &target.source.schedules {
        let schedule: Schedule = read(schedule).map_err(Error::Damaged)?;
        let name = &schedule.name;
        if is_over(&schedule, now_ms) && target.source.ticks.get(name).is_some_and(|ticks| ticks.count == 0) {
            restored
                .warnings
                .push(format!("schedule {name} was not restored: its time has passed, and it had not fired"));
        }
        if schedule.paused {
            continue;
        }
        match target.client.schedules().pause(&schedule.name, false).await {
            // `create_paused` has skipped or reported it.
            Err(error) if error.code() == ErrorCode::NotFound => {}
            resumed => restored.refused.extend(refusal(format!("schedule {name}"), resumed)),
        }
    }
    Ok(())
}

/// Whether a schedule fires once, at a time that has passed.
fn is_over(schedule: &Schedule, now_ms: i64) -> bool {
    matches!(schedule.when, Some(When::AtMs(at)) if at < now_ms)
}

/// Creates a schedule that continues its numbering. Ticks get their IDs from their numbers, so those must not repeat.
async fn continue_after(target: &TopicRestore, schedule: Schedule, saved: &Ticks) -> Result<(), weft_sdk::Error> {
    create(target, schedule.clone()).await?;
    let ticks = RestoredTicks { schedule: schedule.name.clone(), ticks: saved.count, last_ms: saved.last_ms };
    target.client.backups().restore_ticks(&target.name, saved.partition, target.source_id, ticks).await?;
    Ok(())
}

async fn create(target: &TopicRestore, schedule: Schedule) -> Result<(), weft_sdk::Error> {
    let schedules = target.client.schedules();
    match retry_unknown_outcome(|| schedules.create(schedule.clone())).await {
        // An earlier attempt created it.
        Err(error)
            if error.code() == ErrorCode::FailedPrecondition && schedules.describe(&schedule.name).await.is_ok() =>
        {
            Ok(())
        }
        created => created.map(drop),
    }
}
