//! Restores a backup, or topics of it, into a cluster.

mod definitions;
mod events;
mod plan;

use std::sync::Arc;
use std::time::SystemTime;

use futures::{StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use weft_sdk::{Client, Retry};

use crate::error::Error;
use crate::{AT_ONCE, Place, Progress};
use plan::Plan;

/// Topics whose events are restored at a time: one with few partitions does not keep a cluster busy. The producer of each holds up to
/// 32 MiB.
const TOPICS_AT_ONCE: usize = 4;

/// What is to be restored, and where to.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    /// The backup's id; `None`: the newest.
    pub backup: Option<String>,
    /// Names of topics in the client's namespace; none: everything.
    pub topics: Vec<String>,
    /// Names of topics in the client's namespace that are left out.
    pub exclude: Vec<String>,
    /// Another name for the one topic that is restored.
    pub name: Option<String>,
    /// What the names of topics begin with then.
    pub prefix: String,
    /// The namespace that topics go to; `None`: the one that each was in.
    pub into: Option<String>,
    /// Events go behind those that a topic holds; its settings and groups stay as they are.
    pub append: bool,
    /// The events are not read once before anything is changed: a damaged object ends the restore when it comes to it.
    pub no_verify: bool,
}

impl Restore {
    /// Whether topics stand beside those that they were. Copies get no handlers and no schedules: those of the first do their work.
    fn is_beside(&self) -> bool {
        self.name.is_some() || !self.prefix.is_empty() || self.into.is_some()
    }
}

/// What was restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The backup's id.
    pub backup: String,
    /// Topics.
    pub topics: usize,
    /// Events that the topics have from this backup now.
    pub events: u64,
    /// Those of them that an earlier try had stored.
    pub before: u64,
    /// Topics whose events have other offsets than they had: some were deleted, or compacted, before the backup. Groups are where they
    /// were, by the new offsets.
    pub moved: Vec<String>,
    /// Definitions that the cluster has refused, and why.
    pub refused: Vec<String>,
}

/// Restores. All is looked at first: what cannot be restored changes nothing. One that breaks off goes on where it was when it is
/// begun again, and stores no event twice.
///
/// # Errors
/// `Refused` names the topic that has other partitions or holds other events, and what would help; `Damaged` the object that is
/// missing or not as it was; those of the cluster and the place.
pub async fn restore(client: &Client, place: &Place, what: &Restore, progress: Progress) -> Result<Restored, Error> {
    let plan = Plan::make(client, place, what).await?;
    if !what.no_verify {
        plan.verify(place, &progress).await?;
    }
    let mut restored = Restored { backup: plan.backup.clone(), topics: plan.targets.len(), ..Restored::default() };
    let turns = Arc::new(Semaphore::new(AT_ONCE));
    let copies = plan.targets.iter().map(|it| events::copy(it, place, &plan.backup, what.append, &progress, &turns));
    let mut copies = futures::stream::iter(copies).buffer_unordered(TOPICS_AT_ONCE);
    while let Some(copied) = copies.try_next().await? {
        restored.events += copied.events;
        restored.before += copied.before;
    }
    for target in plan.targets.iter().filter(|_| !what.append) {
        let moved = |partition: &crate::manifest::Partition| {
            let mut at = 0;
            let follows = |object: &crate::object::Object| std::mem::replace(&mut at, object.end) == object.first;
            !partition.objects.iter().all(follows) || partition.objects.is_empty() && partition.end > 0
        };
        if target.source.partitions.iter().any(moved) {
            restored.moved.push(target.full_name());
        }
        restored.refused.extend(definitions::topic(target, what.is_beside()).await?);
    }
    // When all topics are there: the events of one may go to another.
    if !what.append && !what.is_beside() {
        for target in &plan.targets {
            restored.refused.extend(definitions::work(target, now_ms()).await);
        }
    }
    if let Some(cluster) = &plan.cluster {
        restored.refused.extend(definitions::cluster(client, cluster).await?);
    }
    Ok(restored)
}

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// How often a change is asked for whose outcome got lost.
const TRIES: usize = 5;

/// Asks for a change until it is known what has come of it. If it was made the first time, the answer says that it is there.
async fn known<T, F>(ask: impl Fn() -> F) -> Result<T, weft_sdk::Error>
where
    F: Future<Output = Result<T, weft_sdk::Error>>,
{
    for _ in 1..TRIES {
        match ask().await {
            Err(error) if error.retry() == Retry::IfIdempotent => {}
            known => return known,
        }
    }
    ask().await
}
