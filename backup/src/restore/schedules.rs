//! Restores schedules, and the numbers of their ticks.

use weft_proto::v1::schedule::When;
use weft_proto::v1::{RestoredTicks, Schedule};
use weft_sdk::ErrorCode;

use super::definitions::refusal;
use super::plan::{Method, TopicRestore};
use super::{RestoreReport, retry_unknown_outcome};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::Ticks;
use crate::format::message::read;

/// Creates the schedules that can still fire after `now_ms`, which is Unix time in milliseconds, and returns the rejections.
/// The schedules stay paused until [`resume`].
pub(super) async fn create_paused(targets: &[TopicRestore], now_ms: i64) -> Result<Vec<String>, Error> {
    let restore = async |(target, schedule): (&TopicRestore, Schedule)| {
        let ticks = target.source.ticks.get(&schedule.name);
        let subject = format!("schedule {}", schedule.name);
        let schedule = Schedule { paused: true, ..schedule };
        let created = match ticks.filter(|_| target.method == Method::Exact) {
            Some(ticks) => continue_after(target, schedule, ticks).await,
            None => create(target, schedule).await,
        };
        Ok(refusal(subject, created))
    };
    let pending = saved(targets)?.into_iter().filter(|(_, schedule)| !is_over(schedule, now_ms));
    Ok(try_all(pending.map(&restore)).await?.into_iter().flatten().collect())
}

/// Resumes the schedules that were running.
pub(super) async fn resume(targets: &[TopicRestore], now_ms: i64, restored: &mut RestoreReport) -> Result<(), Error> {
    let schedules = saved(targets)?;
    for (target, schedule) in &schedules {
        let name = &schedule.name;
        if is_over(schedule, now_ms) && target.source.ticks.get(name).is_some_and(|ticks| ticks.count == 0) {
            restored
                .warnings
                .push(format!("schedule {name} was not restored: its time has passed, and it had not fired"));
        }
    }
    let resume = async |(target, schedule): (&TopicRestore, Schedule)| {
        Ok(match target.client.schedules().pause(&schedule.name, false).await {
            // `create_paused` has skipped or reported it.
            Err(error) if error.code() == ErrorCode::NotFound => None,
            resumed => refusal(format!("schedule {}", schedule.name), resumed),
        })
    };
    let running = schedules.into_iter().filter(|(_, schedule)| !schedule.paused);
    restored.refused.extend(try_all(running.map(&resume)).await?.into_iter().flatten());
    Ok(())
}

/// Returns the schedules in the backup, each with its topic.
fn saved(targets: &[TopicRestore]) -> Result<Vec<(&TopicRestore, Schedule)>, Error> {
    let schedules = targets.iter().flat_map(|target| target.source.schedules.iter().map(move |json| (target, json)));
    schedules.map(|(target, json)| Ok((target, read(json).map_err(Error::Damaged)?))).collect()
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
