//! Read-only inspection of a data directory. Takes no lock.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::Serialize;
use weft_cluster_base::ids::{LogPosition, RaftGroup};

use super::body_files::BodyFile;
use super::meta::{FileRecord, group_dir};
use super::recovery::{self, LoadedGroup};
use super::segment::{Segment, damaged, scan};
use super::{identity, recovery::LoadedDirectory};
use weft_host::{Disk, OpenMode};

/// The contents of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DumpReport {
    /// The store id, in hex.
    pub node: String,
    /// The cluster id in hex, if the node has joined one.
    pub cluster: Option<String>,
    /// The number of times the directory was opened.
    pub generation: u64,
    /// The number of the manifest in use, or 0 if there is none.
    pub manifest: u64,
    /// The LSNs of the first needed journal frame and of the last complete one.
    pub journal_frames: (u64, u64),
    /// The number of journal files.
    pub journal_files: usize,
    /// The total size of the journal files.
    pub journal_bytes: u64,
    /// The number of incomplete frames at the end of the journal. These are normal after a crash.
    pub journal_torn: usize,
    /// The groups, by id.
    pub groups: Vec<DumpGroup>,
    /// All corruption found. Empty if the directory is intact.
    pub problems: Vec<String>,
}

/// A Raft group in a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DumpGroup {
    /// The Raft group: 0 is the registry, shard s is s + 1.
    pub group: u64,
    /// The shard; none for the registry.
    pub shard: Option<u32>,
    /// The replica id.
    pub replica: u64,
    /// Why the group is fenced, if it is.
    pub fenced: Option<String>,
    /// The term of the last vote.
    pub vote_term: Option<u64>,
    /// The replica voted for.
    pub vote_for: Option<u64>,
    /// The commit position, as `term.index`.
    pub committed: Option<String>,
    /// The last purged position, as `term.index`.
    pub purged: Option<String>,
    /// The first index in the log.
    pub log_first: Option<u64>,
    /// `term.index` of the last entry.
    pub log_last: Option<String>,
    /// `term.index` that the last checkpoint reflects.
    pub checkpoint: Option<String>,
    /// The size of the checkpointed state.
    pub checkpoint_bytes: u64,
    /// The partitions as of the last checkpoint. Newer events are only in the log.
    pub partitions: Vec<DumpPartition>,
}

/// A partition in a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DumpPartition {
    /// The topic's id.
    pub topic: u32,
    /// The partition's index.
    pub partition: u32,
    /// The first offset stored.
    pub start: u64,
    /// The offset after the last event.
    pub end: u64,
    /// The number of segment files.
    pub segments: usize,
    /// The total size of the segment files.
    pub bytes: u64,
    /// Corruption found in batch headers or bodies.
    pub damage: Vec<String>,
}

/// Reads a data directory without changing it. If a node is using it, the report may be slightly out of date.
///
/// # Errors
/// Fails if `dir` is not a Weft data directory or cannot be read at all. Other corruption is listed in the report.
pub fn dump(disk: &dyn Disk, dir: &Path) -> io::Result<DumpReport> {
    let identity = identity::read(disk, dir)?.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("{} is not a data directory: it has no FORMAT file", dir.display()),
        )
    })?;
    let loaded = recovery::load(disk, dir, identity.level, identity.generation)?;
    let groups: Vec<_> = loaded.groups.iter().map(|(id, group)| dump_group(disk, dir, *id, group)).collect();
    let LoadedDirectory { scan, manifest, mut problems, last, .. } = loaded;
    problems.extend(groups.iter().flat_map(|group| &group.partitions).flat_map(|part| part.damage.clone()));
    Ok(DumpReport {
        node: identity.node.to_string(),
        cluster: identity.cluster.map(|cluster| format!("{cluster:016x}")),
        generation: identity.generation.0,
        manifest: manifest.number,
        journal_frames: (manifest.floor_lsn, last.0),
        journal_files: scan.slots.len(),
        journal_bytes: scan.slots.values().map(|slot| slot.bytes).sum(),
        journal_torn: scan.torn,
        groups,
        problems,
    })
}

fn dump_group(disk: &dyn Disk, dir: &Path, id: u64, group: &LoadedGroup) -> DumpGroup {
    let text = |at: Option<LogPosition>| at.map(|at| at.to_string());
    let last = group.entries.last_key_value().map(|(index, entry)| LogPosition { term: entry.term, index: *index });
    DumpGroup {
        group: id,
        shard: RaftGroup(id).shard().map(|shard| shard.0),
        replica: group.replica,
        fenced: group.fenced.clone(),
        vote_term: group.vote.map(|vote| vote.term),
        vote_for: group.vote.and_then(|vote| vote.voted_for),
        committed: text(group.committed),
        purged: text(group.purged),
        log_first: group.entries.keys().next().copied(),
        log_last: text(last),
        checkpoint: text(group.checkpoint.as_ref().map(|meta| meta.at())),
        checkpoint_bytes: group.meta.as_ref().map_or(0, |meta| meta.state.len() as u64),
        partitions: dump_partitions(disk, dir, id, group),
    }
}

fn dump_partitions(disk: &dyn Disk, dir: &Path, id: u64, group: &LoadedGroup) -> Vec<DumpPartition> {
    let replica_dir = group_dir(dir, RaftGroup(id), group.replica);
    let mut partitions: BTreeMap<(u32, u32), DumpPartition> = BTreeMap::new();
    for file in group.meta.iter().flat_map(|meta| &meta.files) {
        let part = partitions.entry((file.topic, file.index)).or_insert_with(|| DumpPartition {
            topic: file.topic,
            partition: file.index,
            start: file.base,
            end: file.end,
            segments: 0,
            bytes: 0,
            damage: Vec::new(),
        });
        part.start = part.start.min(file.base);
        part.end = part.end.max(file.end);
        part.segments += 1;
        part.bytes += file.bytes;
        part.damage.extend(verify(disk, &replica_dir, file).err().map(|error| error.to_string()));
    }
    partitions.into_values().collect()
}

/// Verifies the headers and bodies of a segment.
fn verify(disk: &dyn Disk, replica_dir: &Path, file: &FileRecord) -> io::Result<()> {
    let bodies = file.bodies.map(|bodies| BodyFile::new(replica_dir, file.partition(), bodies.file, bodies.body_bytes));
    let segment = Segment::open(replica_dir, file, bodies);
    let read = |bytes, at| segment.layout.read(&segment.path, &|path| disk.open(path, OpenMode::Read), bytes, at);
    let mut batches = Vec::new();
    scan(read, &segment.path, 0..file.bytes, |header, at| batches.push((*header, at)))?;
    for (header, at) in batches {
        if crc32c::crc32c(&read(header.len as usize, at)?[weft_batch::HEADER_BYTES..]) != header.body_crc {
            return Err(damaged(&segment.path, at, "the batch's CRC does not match"));
        }
    }
    Ok(())
}
