//! Lets a fenced replica continue with the intact parts of its log. The replica forgets acknowledged entries, so this is only for
//! recovery from quorum loss.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use weft_cluster_base::ids::{LogPosition, RaftGroup};

use super::body_files::BodyFile;
use super::frame::{Kind, Record};
use super::group::{Log, StoredReplica};
use super::recovery::LoadedEntry;
use super::split_entry::{EntryBodies, LargeBody};
use super::{Inner, LogEntry, Storage};

impl Storage {
    /// Returns the intact entries that follow a fenced group's checkpoint, in order. Their indexes can have gaps.
    ///
    /// # Errors
    /// A file that may be intact cannot be read.
    pub async fn read_remains(&self, group: RaftGroup) -> io::Result<Vec<LogEntry>> {
        let Some(replica) = self.inner.group(group) else { return Ok(Vec::new()) };
        let inner = Arc::clone(&self.inner);
        self.inner.host.run_blocking(move || read_remains(&inner, &replica)).await
    }

    /// Lifts a group's fence by discarding its log, so that it continues from its last checkpoint, if it has one.
    ///
    /// # Errors
    /// `NotFound` if the group does not exist, or a disk error.
    pub async fn reset_to_checkpoint(&self, group: RaftGroup) -> io::Result<()> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{group} has no replica on this node"));
        let replica = self.inner.group(group).ok_or_else(missing)?;
        {
            let mut log = replica.log.lock();
            *log = match log.checkpoint.clone() {
                Some(checkpoint) => Log::at_checkpoint(checkpoint, log.vote),
                None => Log::default(),
            };
        }
        // At this record, recovery discards the group's earlier records and continues from the manifest.
        let record = Record::bare(Kind::Create, 0, group.0, replica.replica, 0);
        self.inner.journal.write(Some(replica), vec![record]).await?;
        self.checkpoint().await
    }
}

fn read_remains(inner: &Inner, replica: &StoredReplica) -> io::Result<Vec<LogEntry>> {
    let (remains, mut term) = {
        let log = replica.log.lock();
        (log.remains.clone(), log.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.term))
    };
    let mut entries = Vec::new();
    for (index, entry) in remains {
        // A lost record has truncated this entry.
        if entry.term < term {
            continue;
        }
        term = entry.term;
        match read_payload(inner, replica, &entry) {
            Ok(payload) => entries.push(LogEntry { at: LogPosition { term, index }, payload }),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            Err(error) => return Err(error),
        }
    }
    Ok(entries)
}

fn read_payload(inner: &Inner, replica: &StoredReplica, entry: &LoadedEntry) -> io::Result<Bytes> {
    let slots = &inner.journal.slots;
    if entry.bodies.is_empty() {
        return slots.read(&entry.position, entry.bytes, entry.crc);
    }
    let dir = &replica.files.dir;
    let bodies = entry.bodies.iter().map(|row| LargeBody::restore(row, BodyFile::new(dir, row.partition, row.file, 0)));
    let bodies = EntryBodies(bodies.collect());
    bodies.join(&slots.read(&entry.position, bodies.record_bytes(entry.bytes), entry.crc)?, &inner.files)
}
