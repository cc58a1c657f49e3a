//! Creates a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use futures::StreamExt;
use tokio_util::task::AbortOnDropHandle;
use weft_proto::v1::MirrorPhase;
use weft_sdk::{Client, ErrorCode};

use crate::api;
use crate::backups::partition::PartitionBackup;
use crate::callbacks::{Progress, WaitNotice};
use crate::concurrent::{CONCURRENT_PARTITIONS_MAX, try_all};
use crate::error::Error;
use crate::format::manifest::{BackupSummary, Manifest, Partition, Topic};
use crate::ids::{new_id, unix_ms};
use crate::source::cut::ConsistentCut;
use crate::source::definitions::{self, TopicSnapshot};
use crate::source::reader::PartitionReader;
use crate::source::retention_hold::RetentionHold;
use crate::store::location::BackupLocation;
use crate::store::lock::{LocationLock, LockKind};
use crate::store::paths;

/// The result of [`create`].
#[derive(Clone, Debug)]
pub struct BackupReport {
    /// The backup's summary.
    pub head: BackupSummary,
    /// Bytes of events that were written. The rest was reused from earlier backups.
    pub written: u64,
    /// Warnings for the operator about data that the backup omits.
    pub warnings: Vec<String>,
    /// Whether a warning names something that a restore would lack, or an inconsistency that the caller's role does not explain.
    pub is_incomplete: bool,
}

/// The options of a backup.
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// The topics to back up, in the client's namespace. If empty, the whole cluster is backed up.
    pub topics: Vec<String>,
    /// Omits tokens, users, durable calls and the URLs of webhooks.
    pub no_credentials: bool,
}

/// The number of cuts that a backup tries to copy.
const CUTS_MAX: usize = 4;
const NOT_CONSISTENT: &str =
    "the backup is not a consistent cut, so a restore can repeat outputs or have a part of a transaction";

/// Creates a backup, which has every event that was committed before the call. Publishers are not blocked.
///
/// An administrator's backup is a consistent cut unless it has a warning. Kafka transactions that are open at
/// the start are waited for, and so is a running prune.
///
/// # Errors
/// A topic is unknown, or a shard leader or the location does not respond. No manifest is written, and the next backup
/// reuses the objects written so far.
pub async fn create(
    client: &Client,
    location: &BackupLocation,
    options: &BackupOptions,
    progress: Progress,
    on_wait: WaitNotice,
) -> Result<BackupReport, Error> {
    let status = client.cluster().status().await?;
    location.claim().await?;
    let lock = LocationLock::acquire(location, LockKind::Backup).await?;
    let run = BackupRun {
        client,
        location,
        options,
        progress,
        on_wait,
        cluster: format!("{:016x}", status.cluster_id),
        successor: status.redirect.map(|redirect| format!("{:016x}", redirect.cluster_id)),
        is_admin: true,
        overtaken: Vec::new(),
        warnings: Vec::new(),
        snapshot_ms: 0,
        written: 0,
    };
    let report = Box::pin(run.complete(&lock)).await;
    lock.release().await;

    let mut report = report?;
    // The alert of a retired cluster tells the operator that backups still run there.
    if options.topics.is_empty()
        && report.head.successor.is_none()
        && let Err(error) = api::record_backup(client).await
    {
        report
            .warnings
            .push(format!("the cluster has not recorded this backup, so WeftBackupTooOld may fire: {error}"));
    }
    for mirror in status.mirrors.iter().filter(|mirror| mirror.phase() != MirrorPhase::Promoted) {
        report.is_incomplete = true;
        report.warnings.push(format!(
            "the cluster is a standby, so the backup lacks the groups, delayed events, schedules, handlers and services that \
             mirror {} keeps for its promotion; back up its source, {}",
            mirror.name, mirror.source
        ));
    }
    Ok(report)
}

struct BackupRun<'a> {
    client: &'a Client,
    location: &'a BackupLocation,
    options: &'a BackupOptions,
    progress: Progress,
    on_wait: WaitNotice,
    cluster: String,
    /// See `BackupSummary::successor`.
    successor: Option<String>,
    is_admin: bool,
    /// The topic at which each earlier cut failed. These are copied first.
    overtaken: Vec<String>,
    warnings: Vec<String>,
    /// See `BackupSummary::snapshot_ms`.
    snapshot_ms: u64,
    written: u64,
}

/// The copy of a partition, with the index of its topic in the manifest.
type TopicPart = (usize, PartitionBackup);

impl BackupRun<'_> {
    async fn complete(mut self, lock: &LocationLock) -> Result<BackupReport, Error> {
        lock.wait_for_prune(&self.on_wait).await?;
        let (id, created_ms) = new_id();
        let manifest = match self.copy_consistent().await? {
            Some(manifest) => manifest,
            None => self.copy(None, None).await?,
        };

        let (head, text) = manifest.write(&id, created_ms, self.snapshot_ms, &self.cluster, self.successor);
        // The first backups of a location can have begun together, with different keys.
        self.location.claim().await?;
        lock.while_held(self.location.finish(&id, text)).await?;

        let mut warnings = self.warnings;
        warnings.extend(head.retirement_warning());
        let is_incomplete = !warnings.is_empty();
        if !self.is_admin {
            warnings.insert(0, format!("{NOT_CONSISTENT}: that requires the admin role"));
        }
        Ok(BackupReport { head, written: self.written, warnings, is_incomplete })
    }

    /// Returns `None` if the backup has to do without a cut.
    async fn copy_consistent(&mut self) -> Result<Option<Manifest>, Error> {
        let topics = self.options.topics.len();
        let cause = loop {
            let (hold, released) = match RetentionHold::begin(self.client).await {
                Err(error)
                    if topics > 0
                        && matches!(error.code(), ErrorCode::PermissionDenied | ErrorCode::Unauthenticated) =>
                {
                    self.is_admin = false;
                    return Ok(None);
                }
                hold => hold?,
            };
            let cut = match ConsistentCut::take(self.client).await {
                // The named topics may not need the shard that fails.
                Err(Error::Refused(cause)) if topics > 0 => break cause,
                cut => cut?,
            };
            let copied = self.copy(Some(cut), Some(hold)).await;
            released.await.expect("the task does not panic, and is not aborted elsewhere");

            let Err(error @ Error::Overtaken { topic, .. }) = &copied else { return copied.map(Some) };
            self.warnings.clear();
            self.overtaken.push(topic.clone());
            if self.overtaken.len() == CUTS_MAX {
                break error.to_string();
            }
            (self.on_wait)(&format!("{error}; continuing with a newer cut"));
        };
        self.warnings.push(format!("{NOT_CONSISTENT}: {cause}"));
        Ok(None)
    }

    async fn copy(&mut self, cut: Option<ConsistentCut>, hold: Option<RetentionHold>) -> Result<Manifest, Error> {
        let BackupOptions { topics, no_credentials } = self.options;
        let cluster =
            if topics.is_empty() { Some(definitions::cluster(self.client, !no_credentials).await?) } else { None };
        let mut described = definitions::topics(self.client, topics, cut.is_some(), &mut self.warnings).await?;
        if let Some(mut cut) = cut {
            described.iter_mut().try_for_each(|snapshot| cut.rewind(snapshot))?;
        }
        if *no_credentials {
            described.retain(|snapshot| !snapshot.topic.holds_credentials());
            described.iter_mut().try_for_each(|snapshot| snapshot.topic.redact_webhooks())?;
        }
        self.snapshot_ms = unix_ms(SystemTime::now());

        let mut copies = self.plan(&described, hold).await?;
        // Data that can disappear comes first. Open transactions can end while the other partitions are copied.
        copies.sort_by_key(|(_, copy)| {
            (
                !self.overtaken.contains(&copy.reader.topic),
                !copy.has_delayed(),
                copy.stable < copy.end,
                copy.hold.is_none(),
            )
        });
        let mut manifest = Manifest { topics: Vec::new(), cluster };
        for TopicSnapshot { mut topic, partitions, .. } in described {
            topic.partitions = vec![Partition::default(); partitions.len()];
            manifest.topics.push(topic);
        }
        self.copy_all(copies, &mut manifest).await?;
        Ok(manifest)
    }

    async fn plan(&self, described: &[TopicSnapshot], hold: Option<RetentionHold>) -> Result<Vec<TopicPart>, Error> {
        let list_objects = async |snapshot: &TopicSnapshot| match snapshot.retention.compacted() {
            // A compacted topic is always copied in full. Earlier objects may hold keys whose tombstones have since been
            // compacted away, so reusing them could resurrect deleted keys.
            true => Ok(BTreeMap::new()),
            false => self.location.list_objects(&paths::topic(&self.cluster, snapshot.topic.id)).await,
        };
        let existing = try_all(described.iter().map(&list_objects)).await?;

        let mut copies = Vec::new();
        for (number, (snapshot, mut there)) in described.iter().zip(existing).enumerate() {
            let TopicSnapshot { topic, partitions, pending, retention, cuts, .. } = snapshot;
            for (partition, offsets) in partitions.iter().enumerate() {
                let copy = PartitionBackup {
                    reader: PartitionReader {
                        client: self.client.in_namespace(&topic.namespace),
                        topic: topic.name.clone(),
                        partition: offsets.partition,
                        on_wait: self.on_wait.clone(),
                    },
                    location: self.location.clone(),
                    directory: paths::topic(&self.cluster, topic.id),
                    start: offsets.start_offset(),
                    end: offsets.end_offset(),
                    stable: offsets.stable_offset.unwrap_or(offsets.end_offset()),
                    is_transactional: offsets.stable_offset.is_some(),
                    gaps: offsets.gaps.clone(),
                    compacted: retention.compacted(),
                    pending: pending[partition],
                    cut: cuts.get(partition).cloned(),
                    hold: hold.clone().filter(|_| retention.compacted() || retention.acked()),
                    existing: there.remove(&offsets.partition).unwrap_or_default(),
                    progress: self.progress.clone(),
                    written: 0,
                    lost: BTreeMap::new(),
                };
                copies.push((number, copy));
            }
        }
        Ok(copies)
    }

    /// Copies partitions concurrently and records them in `manifest`.
    async fn copy_all(&mut self, copies: Vec<TopicPart>, manifest: &mut Manifest) -> Result<(), Error> {
        let run = |(topic, copy): TopicPart| {
            let partition = copy.reader.partition as usize;
            let copying = AbortOnDropHandle::new(tokio::spawn(copy.run()));
            async move { (topic, partition, copying.await.expect("copies do not panic, and are not aborted elsewhere")) }
        };
        let mut running = futures::stream::iter(copies).map(run).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
        let mut deleted = BTreeSet::new();
        let mut trimmed = BTreeSet::new();
        while let Some((topic, partition, copied)) = running.next().await {
            match copied {
                Ok(copied) => {
                    manifest.topics[topic].partitions[partition] = copied.partition;
                    self.written += copied.written;
                    trimmed.extend(copied.lacks_unconsumed.then(|| manifest.topics[topic].name.clone()));
                }
                // A full backup omits a topic that is deleted while it runs.
                Err(Error::Cluster(error)) if manifest.cluster.is_some() && error.code() == ErrorCode::UnknownTopic => {
                    deleted.insert(topic);
                }
                Err(error) => return Err(error),
            }
        }
        let mut numbers = 0..;
        manifest.topics.retain(|_| numbers.next().is_some_and(|number| !deleted.contains(&number)));
        let losses = manifest.topics.iter().flat_map(Topic::losses);
        self.warnings.extend(losses.map(|loss| format!("the backup lacks {loss}; see `weft cluster status`")));

        // The next cut has little left to copy. If a group is so far behind that retention overtakes it each time, this is the best there is.
        for topic in trimmed {
            let error = Error::Overtaken {
                topic,
                cause: "events that a group had not consumed were deleted before they were copied",
            };
            if self.overtaken.len() + 1 < CUTS_MAX {
                return Err(error);
            }
            self.warnings.push(error.to_string());
        }
        Ok(())
    }
}
