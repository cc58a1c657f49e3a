//! Creates a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

use futures::StreamExt;
use tokio_util::task::AbortOnDropHandle;
use weft_common::Feature;
use weft_sdk::{Client, ErrorCode};

use crate::concurrent::try_all;
use crate::definitions::{self, TopicSnapshot};
use crate::error::Error;
use crate::export::Pending;
use crate::manifest::{BackupSummary, Manifest, Partition};
use crate::partition::PartitionBackup;
use crate::{BackupLocation, CONCURRENT_PARTITIONS_MAX, Progress, WaitNotice, location};

/// The result of [`create`].
#[derive(Clone, Debug)]
pub struct BackupReport {
    /// The backup's summary.
    pub head: BackupSummary,
    /// Bytes of events that were written. The rest was reused from earlier backups.
    pub written: u64,
    /// Warnings for the operator about data that the backup omits.
    pub warnings: Vec<String>,
}

/// Backs up the named topics of the client's namespace, or the whole cluster if `topics` is empty.
///
/// Each partition is copied at least up to its end offset at the start of the backup, and no saved group cursor is
/// beyond that. Publishers are not blocked, so partitions reflect slightly different moments. Kafka transactions that are
/// open at the start are waited for.
///
/// # Errors
/// A topic is unknown, or a shard leader or the location does not respond. No manifest is written, and the next backup
/// reuses the objects written so far.
pub async fn create(
    client: &Client,
    location: &BackupLocation,
    topics: &[String],
    progress: Progress,
    on_wait: WaitNotice,
) -> Result<BackupReport, Error> {
    let status = client.cluster().status().await?;
    let cluster = format!("{:016x}", status.cluster_id);
    let exports = status.feature_level >= Feature::Backups.level();
    let (id, created_ms) = new_id();
    let rest = if topics.is_empty() { Some(definitions::cluster(client).await?) } else { None };
    let mut warnings = Vec::new();
    let described = definitions::topics(client, topics, exports, &mut warnings).await?;
    let list_objects = async |snapshot: &TopicSnapshot| match snapshot.compacted {
        // A compacted topic is always copied in full. Earlier objects may hold keys whose tombstones have since been
        // compacted away, so reusing them could resurrect deleted keys.
        true => Ok(BTreeMap::new()),
        false => location.list_objects(&location::topic(&cluster, snapshot.topic.id)).await,
    };
    let existing = try_all(described.iter().map(&list_objects)).await?;
    let mut copies = Vec::new();
    for (number, (snapshot, mut there)) in described.iter().zip(existing).enumerate() {
        let TopicSnapshot { topic, partitions, pending, compacted } = snapshot;
        let directory = location::topic(&cluster, topic.id);
        for (partition, offsets) in partitions.iter().enumerate() {
            let index = u32::try_from(partition).expect("a topic has at most 1,024");
            let copy = PartitionBackup {
                client: client.in_namespace(&topic.namespace),
                location: location.clone(),
                directory: directory.clone(),
                topic: topic.name.clone(),
                partition,
                start: offsets.start_offset(),
                end: offsets.end_offset(),
                stable: offsets.stable_offset.unwrap_or(offsets.end_offset()),
                is_transactional: offsets.stable_offset.is_some(),
                gaps: offsets.gaps.clone(),
                compacted: *compacted,
                allows_gaps: status.feature_level >= Feature::SparseBackups.level(),
                pending: if exports { pending[partition] } else { Pending::default() },
                existing: there.remove(&index).unwrap_or_default(),
                progress: progress.clone(),
                on_wait: on_wait.clone(),
                written: 0,
            };
            copies.push((number, partition, copy));
        }
    }
    let delayed: u64 = described.iter().flat_map(|topic| &topic.pending).map(|pending| pending.delayed).sum();
    warnings.extend((!exports && delayed > 0).then(|| {
        format!(
            "delayed events that are not yet due were omitted ({delayed}): backing them up requires feature level {}",
            Feature::Backups.level()
        )
    }));
    let mut manifest = Manifest { topics: Vec::new(), cluster: rest };
    for TopicSnapshot { mut topic, partitions, .. } in described {
        topic.partitions = vec![Partition::default(); partitions.len()];
        manifest.topics.push(topic);
    }
    // Open transactions can end while the other partitions are copied.
    copies.sort_by_key(|(.., copy)| copy.stable < copy.end);
    let written = copy_all(copies, &mut manifest).await?;
    let (head, text) = manifest.write(&id, created_ms, &cluster);
    location.finish(&id, text).await?;
    Ok(BackupReport { head, written, warnings })
}

/// Copies partitions concurrently and records them in `manifest`. Each entry has its topic's and partition's index.
/// Returns the bytes written.
async fn copy_all(copies: Vec<(usize, usize, PartitionBackup)>, manifest: &mut Manifest) -> Result<u64, Error> {
    let run = |(topic, partition, copy): (usize, usize, PartitionBackup)| {
        let copying = AbortOnDropHandle::new(tokio::spawn(copy.run()));
        async move { (topic, partition, copying.await.expect("copies do not panic, and are not aborted elsewhere")) }
    };
    let mut running = futures::stream::iter(copies).map(run).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    let mut written = 0;
    let mut deleted = BTreeSet::new();
    while let Some((topic, partition, copied)) = running.next().await {
        match copied {
            Ok((copied, bytes)) => {
                manifest.topics[topic].partitions[partition] = copied;
                written += bytes;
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
    Ok(written)
}

/// Whether a name has the form of a backup's ID, such as `20261220T020000Z-3f9a`.
pub(crate) fn is_id(name: &str) -> bool {
    const FORM: &[u8] = b"99999999T999999Z-ffff";
    let matches = |(byte, form): (u8, &u8)| match form {
        b'9' => byte.is_ascii_digit(),
        b'f' => byte.is_ascii_hexdigit(),
        _ => byte == *form,
    };
    name.len() == FORM.len() && name.bytes().zip(FORM).all(matches)
}

/// Returns a new ID, made of the current time and a random suffix, and that time as Unix time in milliseconds.
fn new_id() -> (String, u64) {
    let now = SystemTime::now();
    let since = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let date = humantime::format_rfc3339_seconds(now).to_string().replace([':', '-'], "");
    let chance = RandomState::new().hash_one(()) & 0xffff;
    (format!("{date}-{chance:04x}"), u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
