//! Switches a replica to a snapshot that has been received completely.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use weft_cluster_base::ids::LogPosition;

use super::Staging;
use super::incoming::{self, FileKey};
use crate::envelope::invalid;
use crate::group::StoredReplica;
use crate::meta::{self, Meta, MetaRef, Switch};
use crate::segment::{Extent, Segment};
use crate::segments::{FlushScope, ShardFiles};
use crate::{Inner, checkpoint, is_full};

/// The rest of a segment is copied in pieces of this size.
const COPY_BYTES: usize = 1 << 20;

/// A received file that continues a local segment. Joining them keeps the segment boundaries of the replicas equal.
pub(super) struct PendingJoin {
    pub(super) target: Arc<Segment>,
    pub(super) rest: FileKey,
}

impl Staging {
    /// Switches the replica to the received files, `state` and `at` with one journal record. After a crash the replica has either
    /// the old or the new state, never a mixture. The log is purged up to `at`. Waits for as long as the disk is full.
    ///
    /// The old state must not be checkpointed during this call, or after its failure, because its segments grow.
    ///
    /// # Errors
    /// `InvalidData` if a file is missing or a batch was appended to the replica meanwhile, or a disk error.
    pub async fn commit(mut self, at: LogPosition, state: Bytes) -> io::Result<()> {
        if let Some(file) = self.next_file() {
            return Err(invalid(format!("{} at offset {} was not received", file.partition, file.base)));
        }
        if self.kept.iter().any(|kept| kept.segment.all().bytes != kept.extent.bytes) {
            return Err(invalid("the replica has applied entries during the transfer".to_owned()));
        }

        let inner = Arc::clone(&self.inner);
        let (meta, _exclusive) = loop {
            let state = state.clone();
            let prepared;
            (prepared, self) = inner.host.run_blocking(move || (self.prepare(at, state), self)).await;
            // A checkpoint in progress may have taken over the sync of a kept segment.
            let exclusive = inner.checkpoint_lock.lock().await;
            let files = Arc::clone(&self.group.files);
            match inner.host.run_blocking(move || prepared.and_then(|meta| files.sync().map(|()| meta))).await {
                Err(error) if is_full(&error) => drop(exclusive),
                prepared => break (prepared?, exclusive),
            }
            inner.wait_for_space().await?;
        };

        let switch = Switch { meta };
        let payload = postcard::to_allocvec(&switch).map_err(io::Error::other)?;
        let segments = self.segments();
        // From here on the files stay, and the switch happens even if this future is dropped.
        for (key, file) in &mut self.received.files {
            file.is_installed = self.complete.contains(key);
        }
        self.received.files.clear();
        let (done, durable) = tokio::sync::oneshot::channel();
        let switched = {
            let group = Arc::clone(&self.group);
            let inner = Arc::clone(&inner);
            move |result: io::Result<()>| {
                if result.is_ok() {
                    switch_to(&group, &inner, segments, switch.meta);
                }
                drop(done.send(result));
            }
        };
        self.group.install(&inner, at, payload.into(), Box::new(switched));
        durable.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
    }

    fn segments(&self) -> Vec<Arc<Segment>> {
        let received = self.complete.iter().map(|key| &self.received.files[key].segment);
        self.kept.iter().map(|kept| &kept.segment).chain(received).cloned().collect()
    }

    /// Completes the local segments and writes the state file. It can be repeated after a failure.
    fn prepare(&mut self, at: LogPosition, state: Bytes) -> io::Result<MetaRef> {
        let shard = Arc::clone(&self.group.files);
        while let Some(PendingJoin { target, rest }) = self.joins.last() {
            if join(&shard, target, &self.received.files[rest].segment)? {
                self.complete.remove(rest);
                self.received.files.remove(rest);
                shard.files.sweep();
            }
            self.joins.pop();
        }

        let disk = &*shard.files.disk;
        disk.create_dir_all(&shard.dir)?;
        let meta = Meta {
            group: self.group.id.0,
            replica: self.group.replica,
            term: at.term,
            index: at.index,
            files: self.segments().iter().map(|segment| segment.record(segment.written())).collect(),
            state: state.into(),
        };
        // This number is above the version of every received file, so a restart does not assign any of them again.
        let meta = meta::write_meta(disk, &shard.dir, self.inner.meta_number(), &meta)?;
        shard.dir.ancestors().skip(1).take(2).try_for_each(|dir| disk.sync_dir(dir))?;
        Ok(meta)
    }
}

/// Appends the batches of `rest` to `target`. Returns false if one of them is damaged, and they stay separate segments. After a
/// crash, recovery truncates `target` to its checkpointed length.
fn join(shard: &ShardFiles, target: &Segment, rest: &Arc<Segment>) -> io::Result<bool> {
    if target.all().end == rest.base && !can_join(shard, target, rest) {
        return Ok(false);
    }
    target.flush(shard, FlushScope::All)?;
    while target.all().end < rest.all().end {
        let mut batches = Vec::new();
        let mut budget = COPY_BYTES;
        match rest.read(shard, target.all().end, &mut budget, &mut batches) {
            Err(_) if target.all().end == rest.base => return Ok(false),
            Err(error) => return Err(error),
            Ok(_) if batches.is_empty() => return Err(invalid(format!("{} ends early", rest.path.display()))),
            Ok(_) => {}
        }
        batches.iter().try_for_each(|batch| incoming::append(target, batch))?;
        target.flush(shard, FlushScope::All)?;
    }
    target.sync(&shard.files)?;
    target.take_dirty();
    Ok(true)
}

/// A join cannot be undone, so a file of several pieces is verified before the first is copied.
fn can_join(shard: &ShardFiles, target: &Segment, rest: &Segment) -> bool {
    let whole = rest.written();
    let mut verified = Extent::default();
    while whole.bytes > COPY_BYTES as u64 && verified.bytes < whole.bytes {
        let Ok(next) = rest.verify(shard, verified, whole, COPY_BYTES) else { return false };
        verified = next;
    }
    !target.is_damaged() && target.check_files(&shard.files).is_ok()
}

/// Switches the replica's segments and checkpoint to the snapshot, once the Install record is durable.
fn switch_to(group: &StoredReplica, inner: &Inner, segments: Vec<Arc<Segment>>, meta: MetaRef) {
    group.files.switch(segments);
    inner.files.repair_due.notify_one();
    let last = inner.checkpoints.lock().number;
    checkpoint::replace_state(inner, group, meta, last);
}
