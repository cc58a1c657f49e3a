//! The step before a journal frame is written: moves the large bodies of its entries to body files.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::PartitionId;
use weft_host::Stage;

use super::body_files::BodyFile;
use super::frame::{Kind, Record};
use super::group::StoredReplica;
use super::journal::{Item, abort_if_hung};
use super::segments::ShardFiles;
use super::split_entry::{EntryBodies, LargeBody, Placement};
use super::{Inner, space};

/// Smaller bodies would save no bytes, whatever the configuration.
const BODY_BYTES_MIN: usize = 64;
/// The maximum number of body files that are written at a time. The file system merges concurrent syncs into one commit.
const WRITES_MAX: usize = 8;

/// The bodies that one frame adds to one partition.
struct BodyWrite {
    shard: Arc<ShardFiles>,
    partition: PartitionId,
    bodies: Vec<Arc<LargeBody>>,
    contents: Vec<Bytes>,
}

/// Finds the bodies of `entry` that are large enough for a body file.
pub(super) fn large_bodies(inner: &Inner, group: &StoredReplica, entry: &Bytes) -> Option<Arc<EntryBodies>> {
    let configured = inner.config.write_once_bytes_min.0 as usize;
    let bytes_min = configured.max(BODY_BYTES_MIN);
    if configured == 0 || entry.len() < bytes_min || inner.identity.lock().level < Feature::BodyFiles.level() {
        return None;
    }
    let replica = inner.registered.lock().get(&group.id.0).cloned()?;
    let mut bodies = replica.batch_bodies(entry);
    bodies.retain(|(_, body)| body.len() >= bytes_min);
    EntryBodies::locate(entry, &bodies).map(Arc::new)
}

/// Makes the large bodies of `items` durable in body files, and replaces their entries' records with split ones. A body
/// for which there is no space stays in its record. Returns the number of bytes written.
pub(super) async fn store_bodies(inner: &Arc<Inner>, items: &mut [Item], lsn: u64) -> u64 {
    let mut writes: BTreeMap<(u64, u64, PartitionId), BodyWrite> = BTreeMap::new();
    for item in &*items {
        let Some(group) = &item.group else { continue };
        for (record, bodies) in &item.large {
            for body in &bodies.0 {
                let write = writes.entry((group.id.0, group.replica, body.partition)).or_insert_with(|| BodyWrite {
                    shard: Arc::clone(&group.files),
                    partition: body.partition,
                    bodies: Vec::new(),
                    contents: Vec::new(),
                });
                write.bodies.push(Arc::clone(body));
                write.contents.push(item.records[*record].1.slice(body.range()));
            }
        }
    }
    let stored: Vec<_> = writes.into_values().map(|write| store(inner, write, lsn)).collect();
    let written: Vec<u64> = futures::stream::iter(stored).buffer_unordered(WRITES_MAX).collect().await;

    for item in items {
        for (record, bodies) in std::mem::take(&mut item.large) {
            let (whole, entry) = &item.records[record];
            if let Some(payload) = bodies.split(entry) {
                item.records[record] = Record::with(Kind::SplitEntry, whole.group, whole.index, whole.term, payload);
            }
        }
    }
    written.into_iter().sum()
}

/// Writes one partition's bodies and sets their placements. Returns the number of bytes written.
async fn store(inner: &Arc<Inner>, write: BodyWrite, lsn: u64) -> u64 {
    let BodyWrite { shard, partition, bodies, mut contents } = write;
    // The log can be far ahead of the segment. A body that ends up in a later segment is copied, and wastes its space here.
    let (file, mut capacity) = shard.body_file_for(partition);
    let fits = |body: &&Bytes| capacity.checked_sub(body.len() as u64).map(|left| capacity = left).is_some();
    let count = contents.iter().take_while(fits).count();
    contents.truncate(count);

    let mut written = 0;
    if let Some((file, start)) = append(inner, &shard, (partition, file), contents, lsn).await {
        for body in &bodies[..count] {
            body.placement.get_or_init(|| Some(Placement { file: Arc::clone(&file), position: start + written }));
            written += body.range().len() as u64;
        }
    }
    for body in &bodies {
        body.placement.get_or_init(|| None);
    }
    written
}

/// Appends to `file`, or to a new one. Returns the file and the position at which `contents` are durable,
/// or `None` if they must stay in the journal.
async fn append(
    inner: &Arc<Inner>,
    shard: &ShardFiles,
    (partition, file): (PartitionId, Option<Arc<BodyFile>>),
    contents: Vec<Bytes>,
    lsn: u64,
) -> Option<(Arc<BodyFile>, u64)> {
    // The journal's space is preallocated.
    if contents.is_empty() || inner.space.full() {
        return None;
    }
    let file = match file {
        Some(file) => file,
        None => {
            let file = BodyFile::new(&shard.dir, partition, lsn, 0);
            let created = Arc::clone(&file);
            run(inner, move |inner| created.create(&inner.files)).await?;
            shard.bodies.insert(&file);
            file
        }
    };
    let target = Arc::clone(&file);
    let start = run(inner, move |inner| target.append(&inner.files, &contents)).await?;
    Some((file, start))
}

/// Runs disk work. Returns `None` if space or file descriptors have run out, and aborts the process after any other error.
async fn run<T: Send + 'static>(
    inner: &Arc<Inner>,
    work: impl FnOnce(&Inner) -> io::Result<T> + Send + 'static,
) -> Option<T> {
    let shared = Arc::clone(inner);
    let work = inner.host.run_blocking(move || Stage::Segments.run(|| work(&shared)));
    match abort_if_hung(inner, work).await {
        Ok(value) => Some(value),
        Err(error) if space::is_full(&error) => None,
        Err(error) => inner.host.abort(&format!("a body file cannot be written: {error}")),
    }
}
