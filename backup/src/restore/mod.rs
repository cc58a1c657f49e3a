//! Restores a backup, or topics of it, into a cluster.

pub(crate) mod chunks;
mod default_backup;
pub(crate) mod definitions;
mod events;
mod exact;
mod illegal;
pub(crate) mod kafka_groups;
pub(crate) mod pause;
pub(crate) mod plan;
mod planner;
pub(crate) mod positions;
mod retention;
mod revocations;
mod schedules;
mod selection;
pub(crate) mod services;
mod topics;
mod until;

use std::sync::Arc;
use std::time::SystemTime;

use futures::{StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use weft_sdk::{Client, Retry};

use crate::callbacks::Progress;
use crate::concurrent::{CONCURRENT_CHANGES_MAX, CONCURRENT_PARTITIONS_MAX, commit_all};
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::ids::unix_ms;
use crate::store::location::BackupLocation;
use pause::PausedWork;
use plan::{Method, TopicRestore};
use planner::RestorePlan;

/// Maximum number of topics that are restored concurrently. An empty partition is one small change, and the others wait for a permit.
const CONCURRENT_TOPICS_MAX: usize = CONCURRENT_CHANGES_MAX;
/// The same if events are republished, because each topic's producer buffers up to 32 MiB.
const REPUBLISHED_TOPICS_MAX: usize = 4;

/// The options of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The backup's ID, or `None` for the newest. With `until_ms`, `None` is the newest before that time.
    pub backup: Option<String>,
    /// Adds the events from later backups that were stored up to this time, which is Unix time in milliseconds.
    pub until_ms: Option<i64>,
    /// The topics to restore, in the client's namespace. If empty, everything is restored.
    pub topics: Vec<String>,
    /// Topics of the client's namespace to omit.
    pub exclude: Vec<String>,
    /// A new name, if a single topic is restored.
    pub name: Option<String>,
    /// A prefix for the names of the restored topics.
    pub prefix: String,
    /// The target namespace, or `None` to keep each topic's own.
    pub into: Option<String>,
    /// Appends the events to existing topics, whose settings and groups stay unchanged.
    pub append: bool,
    /// Skips verifying the objects up front. A corrupt object then stops the restore partway.
    pub no_verify: bool,
    /// Topics get no retention policy, so events that have become too old since the backup are not deleted.
    pub no_retention: bool,
    /// Topics get their retention policy even if it deletes restored events, and even if they are copies.
    pub apply_retention: bool,
    /// Omits the backup's tokens, users, durable calls and the URLs of webhooks.
    pub no_credentials: bool,
    /// Permits a full restore into the backup's source, a standby, or a cluster with other topics.
    pub allows_own_topics: bool,
    /// Leaves handlers, schedules and queued calls paused. Has no effect on copies, which get none of them.
    pub paused: bool,
}

impl RestoreOptions {
    /// Returns whether topics are restored under a new name or namespace. Such copies get no handlers or schedules,
    /// which would duplicate the work of the originals'.
    pub fn is_copy(&self) -> bool {
        self.name.is_some() || !self.prefix.is_empty() || self.into.is_some()
    }
}

/// The result of [`restore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The backup's id.
    pub backup: String,
    /// The number of topics.
    pub topics: usize,
    /// The number of the backup's events that the topics now hold.
    pub events: u64,
    /// How many of those an earlier attempt had already stored.
    pub before: u64,
    /// Topics whose events were renumbered, because the offsets could not be kept. Their groups resume at the same events.
    pub moved: Vec<String>,
    /// The definitions that the cluster rejected, each with the reason.
    pub refused: Vec<String>,
    /// Warnings for the operator about differences from the backup.
    pub warnings: Vec<String>,
    /// The groups and schedules that [`RestoreOptions::paused`] has kept from running.
    pub paused: Vec<PausedWork>,
}

/// Restores a backup. The plan is validated first, so a restore that cannot succeed changes nothing. An interrupted
/// restore resumes when it is repeated, and stores no event twice.
///
/// # Errors
/// `Refused` if an existing topic has a different layout or foreign events, or if retention would delete restored
/// events, and `Damaged` if an object is missing or
/// corrupt. Errors of the cluster and the location are passed on.
pub async fn restore(
    client: &Client,
    location: &BackupLocation,
    options: &RestoreOptions,
    progress: Progress,
) -> Result<RestoreReport, Error> {
    let plan = RestorePlan::make(client, location, options).await?;
    if !options.no_verify {
        plan.verify(location, &progress).await?;
    }
    if !options.apply_retention {
        retention::check_none_expired(&plan.targets, location, now_ms()).await?;
    }
    let mut restored = RestoreReport {
        backup: plan.backup.clone(),
        topics: plan.targets.len(),
        warnings: plan.warnings.clone(),
        ..RestoreReport::default()
    };
    // A group that exists already would deliver the events as they arrive.
    pause::in_cluster(client, &plan.paused).await?;
    restored.warnings.extend(topics::create(client, &plan.targets).await?);
    topics::set_dedup_windows(&plan.targets).await?;

    let permits = Arc::new(Semaphore::new(CONCURRENT_PARTITIONS_MAX));
    let copies = plan.targets.iter().map(|target| {
        let backup = &plan.identity;
        let progress = &progress;
        let permits = &permits;
        async move {
            let copied = match target.method {
                Method::Exact => exact::copy(target, location, progress, permits).await,
                Method::Republish => events::copy(target, location, backup, options.append, progress, permits).await,
            };
            copied.map(|copied| (target, copied))
        }
    });
    let republishes = plan.targets.iter().any(|target| target.method == Method::Republish);
    let topics_max = if republishes { REPUBLISHED_TOPICS_MAX } else { CONCURRENT_TOPICS_MAX };
    let mut copies = futures::stream::iter(copies).buffer_unordered(topics_max);
    while let Some((target, copied)) = copies.try_next().await? {
        restored.events += copied.events;
        restored.before += copied.before;
        if copied.replaced > 0 {
            restored.warnings.push(format!(
                "topic {} had records that are not legal events ({}); each was replaced by an event whose data is \
                 the record, or is empty if the record is too large",
                target.full_name(),
                copied.replaced
            ));
        }
    }

    if !options.append {
        restore_definitions(&plan.targets, location, options, &mut restored).await?;
    }
    // Delayed events, schedules and handlers are started after the events of all topics, because they start
    // publishing, possibly to another topic.
    for target in &plan.targets {
        match target.method {
            Method::Exact => exact::copy_delayed(target, location, &progress).await?,
            Method::Republish if target.source.partitions.iter().any(Partition::has_delayed) => {
                restored.warnings.push(format!("the delayed events of topic {} were not restored", target.full_name()));
            }
            Method::Republish => {}
        }
    }
    // Handlers and queued calls are authorized when they start.
    if let Some(cluster) = &plan.cluster {
        restored.refused.extend(definitions::access(client, cluster, false).await?);
    }
    if !options.append && !options.is_copy() {
        schedules::resume(&plan.targets, now_ms(), &mut restored).await?;
        definitions::handlers(&plan.targets, &mut restored).await?;
    }
    if let Some(cluster) = &plan.cluster {
        restored.refused.extend(definitions::cluster(client, cluster).await?);
    }
    restored.paused = pause::in_cluster(client, &plan.paused).await?;
    if !republishes {
        topics::release(client, &plan.targets).await?;
    }
    Ok(restored)
}

/// Restores the groups and paused schedules of all topics, and then their settings.
async fn restore_definitions(
    targets: &[TopicRestore],
    location: &BackupLocation,
    options: &RestoreOptions,
    restored: &mut RestoreReport,
) -> Result<(), Error> {
    let mut positions = Vec::new();
    for target in targets {
        if target.method == Method::Republish && target.source.partitions.iter().any(has_gaps) {
            restored.moved.push(target.full_name());
        }
        positions.push(positions::of_topic(target, location).await?);
    }
    let refused_groups = definitions::groups(targets, &positions).await?;
    restored.refused.extend(refused_groups.iter().flatten().cloned());
    for (target, positions) in targets.iter().zip(&positions) {
        kafka_groups::restore(target, positions, options.is_copy(), kafka_groups::LaterOffsets::Keep, restored).await;
    }
    if !options.is_copy() {
        restored.refused.extend(schedules::create_paused(targets, now_ms()).await?);
    }
    let settings = targets.iter().zip(&refused_groups);
    let settings = settings.map(|(target, refused_groups)| definitions::settings(target, refused_groups.is_empty()));
    restored.refused.extend(commit_all(settings).await?.into_iter().flatten());
    Ok(())
}

/// The result of restoring a topic's events.
#[derive(Default)]
struct CopyStats {
    events: u64,
    /// The events that an earlier attempt had stored.
    before: u64,
    /// Records that this attempt replaced, because they are not legal events.
    replaced: u64,
}

/// Whether retention or compaction had removed events from a partition.
fn has_gaps(partition: &Partition) -> bool {
    let mut next = 0;
    let dense = partition
        .objects
        .iter()
        .all(|object| std::mem::replace(&mut next, object.end) == object.first && object.missing == 0);
    !dense || partition.start.is_some_and(|start| start > 0) || partition.objects.is_empty() && partition.end > 0
}

fn now_ms() -> i64 {
    i64::try_from(unix_ms(SystemTime::now())).unwrap_or(i64::MAX)
}

/// Maximum number of attempts of a change whose outcome is unknown.
const TRIES: usize = 5;

/// Retries a change while its outcome is unknown. If an earlier attempt took effect, the result is an "already exists"
/// error, which the caller must accept.
async fn retry_unknown_outcome<T, F>(request: impl Fn() -> F) -> Result<T, weft_sdk::Error>
where
    F: Future<Output = Result<T, weft_sdk::Error>>,
{
    for _ in 1..TRIES {
        match request().await {
            Err(error) if error.retry() == Retry::IfIdempotent => {}
            outcome => return outcome,
        }
    }
    request().await
}
