//! The files that a checkpoint writes: MANIFEST, CURRENT and one state file per group.
//!
//! Events are unreachable without the manifest and their group's state file, so these can have an identical copy beside them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{LogPosition, PartitionId, RaftGroup, ShardId, TopicId};

use super::StoredVote;
use super::envelope::{self, Magic};
use super::segment::SCAN_BYTES;
use super::state_parts::{self, SplitState, StateFile, StateLayout, StoredParts};
use weft_host::{Disk, OpenMode};

const MANIFEST_MAGIC: &Magic = b"WEFTMANI";
const CURRENT_MAGIC: &Magic = b"WEFTCURR";
const META_MAGIC: &Magic = b"WEFTMETA";
const VERSION: u32 = 1;
/// The version of a state file whose segments have body files. The `bodies` of all its files follow the content of version 1.
const META_VERSION_WITH_BODIES: u32 = 2;
/// The version of a state file that holds only parts of the state. Their layout follows the content of version 2.
const META_VERSION_WITH_PARTS: u32 = 3;

/// The suffix of a copy's name.
const COPY_SUFFIX: &str = ".copy";

/// A reference to a group's state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MetaRef {
    /// The number in the file's name. It increases across all groups.
    pub(super) number: u64,
    pub(super) term: u64,
    pub(super) index: u64,
    /// CRC-32C of the whole file.
    pub(super) crc: u32,
    #[serde(skip)]
    pub(super) parts: Arc<StoredParts>,
}

impl MetaRef {
    /// Returns the state file and its bases.
    pub(super) fn files(&self) -> impl Iterator<Item = StateFile> {
        let own = StateFile { number: self.number, crc: self.crc, state_bytes: self.parts.own_bytes };
        std::iter::once(own).chain(self.parts.bases.iter().copied())
    }

    /// The position that the state reflects.
    pub(super) fn at(&self) -> LogPosition {
        LogPosition { term: self.term, index: self.index }
    }
}

/// A segment file as recorded in a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileRecord {
    pub(super) topic: u32,
    pub(super) index: u32,
    pub(super) base: u64,
    /// Distinguishes files with the same base offset: 0, or the number of the snapshot or rewrite that created the
    /// file.
    pub(super) version: u64,
    pub(super) bytes: u64,
    pub(super) crc: u32,
    /// The offset after its last event.
    pub(super) end: u64,
    /// Set if the file refers to a body file. `bytes` and `crc` then include the bodies, and not the references.
    #[serde(skip)]
    pub(super) bodies: Option<BodiesRecord>,
}

/// A segment's use of a body file, as recorded in a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BodiesRecord {
    /// The body file's ID.
    pub(super) file: u64,
    /// The body file has at least this size.
    pub(super) body_bytes: u64,
    /// The size of the segment's own file.
    pub(super) stored_bytes: u64,
}

impl FileRecord {
    /// The size of the segment's own file.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.bodies.map_or(self.bytes, |bodies| bodies.stored_bytes)
    }

    pub(super) fn partition(&self) -> PartitionId {
        PartitionId { topic: TopicId(self.topic), index: self.index }
    }
}

/// A group's state file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Meta {
    pub(super) group: u64,
    pub(super) replica: u64,
    pub(super) term: u64,
    pub(super) index: u64,
    pub(super) files: Vec<FileRecord>,
    pub(super) state: Vec<u8>,
}

impl Meta {
    fn bodies(&self) -> Vec<Option<BodiesRecord>> {
        self.files.iter().map(|file| file.bodies).collect()
    }

    fn reference(&self, number: u64, file: &[u8], parts: StoredParts) -> MetaRef {
        MetaRef { number, term: self.term, index: self.index, crc: crc32c::crc32c(file), parts: Arc::new(parts) }
    }
}

/// A group in MANIFEST.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct GroupRecord {
    pub(super) group: u64,
    pub(super) replica: u64,
    /// term, voted for, committed.
    pub(super) vote: Option<(u64, Option<u64>, bool)>,
    pub(super) committed: Option<(u64, u64)>,
    pub(super) purged: Option<(u64, u64)>,
    pub(super) checkpoint: Option<MetaRef>,
    pub(super) fenced: Option<String>,
    /// Stored after the manifest's other content, where earlier releases ignore it.
    #[serde(skip)]
    pub(super) fence_cause: FenceCause,
}

/// The kind of damage that has fenced a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FenceCause {
    /// The log has lost entries, or cannot be trusted. The fence is permanent.
    #[default]
    Log,
    /// A state file or a body file cannot be read. Each start checks again, while the journal has the end of the log.
    ReplicaFile,
}

impl GroupRecord {
    /// Classifies a fence of release 0.6 or earlier, which stored only its text. The text of a fence from a file names the replica's
    /// directory, or a system error.
    fn fence_cause_from_text(&self) -> FenceCause {
        let replica_dir = format!("{}/", group_dir(Path::new(""), RaftGroup(self.group), self.replica).display());
        match &self.fenced {
            Some(reason) if reason.contains(&replica_dir) || reason.contains("(os error") => FenceCause::ReplicaFile,
            _ => FenceCause::Log,
        }
    }
}

/// MANIFEST-<number>.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) number: u64,
    /// The first frame that is needed, and its `prev_crc`.
    pub(super) floor_lsn: u64,
    pub(super) floor_prev_crc: u32,
    /// Frames up to this one were durable when the manifest was written.
    pub(super) durable_lsn: u64,
    /// The next number of a state file.
    pub(super) meta_next: u64,
    pub(super) groups: Vec<GroupRecord>,
}

/// The payload of an `Install` record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Switch {
    pub(super) meta: MetaRef,
}

pub(super) fn pack(at: LogPosition) -> (u64, u64) {
    (at.term, at.index)
}

pub(super) fn unpack((term, index): (u64, u64)) -> LogPosition {
    LogPosition { term, index }
}

pub(super) fn pack_vote(vote: StoredVote) -> (u64, Option<u64>, bool) {
    (vote.term, vote.voted_for, vote.committed)
}

pub(super) fn unpack_vote((term, voted_for, committed): (u64, Option<u64>, bool)) -> StoredVote {
    StoredVote { term, voted_for, committed }
}

/// The directory of a group's replica. It includes the replica ID, so that a deleted replica's files never mix with its
/// successor's.
pub(super) fn group_dir(dir: &Path, group: RaftGroup, replica: u64) -> PathBuf {
    let name = group.shard().map_or_else(|| "registry".to_owned(), |shard| format!("shard-{}", shard.0));
    dir.join(name).join(format!("r{replica}"))
}

/// The group whose replicas are in the directory `name`.
pub(super) fn group_of_dir(name: &Path) -> Option<RaftGroup> {
    match name.to_str()? {
        "registry" => Some(RaftGroup::REGISTRY),
        name => Some(RaftGroup::of(ShardId(name.strip_prefix("shard-")?.parse().ok()?))),
    }
}

pub(super) fn meta_path(group_dir: &Path, number: u64) -> PathBuf {
    group_dir.join(format!("meta-{number}.snap"))
}

/// The number in the name of a state file or of its copy.
pub(super) fn meta_number(name: &Path) -> Option<u64> {
    original_name(name)?.strip_prefix("meta-")?.strip_suffix(".snap")?.parse().ok()
}

/// The path of a file's copy.
pub(super) fn copy_path(path: &Path) -> PathBuf {
    let mut copy = path.as_os_str().to_owned();
    copy.push(COPY_SUFFIX);
    copy.into()
}

fn original_name(name: &Path) -> Option<&str> {
    let name = name.to_str()?;
    Some(name.strip_suffix(COPY_SUFFIX).unwrap_or(name))
}

/// Copies a file that was just written; durable on return.
pub(super) fn write_copy(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    envelope::replace(disk, &copy_path(path), &envelope::read_file(disk, path)?)
}

/// Removes a file and its copy; a failure only costs space.
pub(super) fn remove_with_copy(disk: &dyn Disk, path: &Path) {
    drop(disk.remove(&copy_path(path)));
    drop(disk.remove(path));
}

/// Calls `read` for a file and, if that fails, for its copy. If both fail, returns the first error.
fn read_either<T>(path: &Path, read: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
    let error = match read(path) {
        Ok(content) => return Ok(content),
        Err(error) => error,
    };
    let Ok(content) = read(&copy_path(path)) else { return Err(error) };
    tracing::error!(%error, path = %path.display(), "a file of the last checkpoint is damaged; using its copy");
    Ok(content)
}

/// Writes a group's state file with the whole state; durable on return.
pub(super) fn write_meta(disk: &dyn Disk, group_dir: &Path, number: u64, meta: &Meta) -> io::Result<MetaRef> {
    let bodies = meta.bodies();
    let bytes = match bodies.iter().any(Option::is_some) {
        true => envelope::seal(META_MAGIC, META_VERSION_WITH_BODIES, &(meta, bodies))?,
        false => envelope::seal(META_MAGIC, VERSION, meta)?,
    };
    envelope::replace(disk, &meta_path(group_dir, number), &bytes)?;
    let parts = StoredParts { own_bytes: meta.state.len() as u64, ..StoredParts::default() };
    Ok(meta.reference(number, &bytes, parts))
}

/// Writes a group's state file with the new parts of `split` in place of `meta.state`; durable on return.
pub(super) fn write_split_meta(
    disk: &dyn Disk,
    group_dir: &Path,
    number: u64,
    meta: Meta,
    split: SplitState,
) -> io::Result<MetaRef> {
    let SplitState { new_parts, layout, index } = split;
    let meta = Meta { state: new_parts, ..meta };
    let bytes = envelope::seal(META_MAGIC, META_VERSION_WITH_PARTS, &(&meta, meta.bodies(), &layout))?;
    envelope::replace(disk, &meta_path(group_dir, number), &bytes)?;
    let parts = StoredParts { bases: layout.bases, own_bytes: meta.state.len() as u64, index };
    Ok(meta.reference(number, &bytes, parts))
}

/// Reads and verifies the state file that `which` refers to, with the whole state, and records its bases in `which`.
pub(super) fn read_meta(disk: &dyn Disk, group_dir: &Path, which: &mut MetaRef) -> io::Result<Meta> {
    let (meta, layout) = read_state_file(disk, group_dir, which.number, which.crc)?;
    let Some(layout) = layout else { return Ok(meta) };
    let own_bytes = meta.state.len() as u64;
    which.parts = Arc::new(StoredParts { bases: layout.bases.clone(), own_bytes, ..StoredParts::default() });

    let mut files = BTreeMap::from([(which.number, meta.state)]);
    for base in &layout.bases {
        files.insert(base.number, read_state_file(disk, group_dir, base.number, base.crc)?.0.state);
    }
    let Some(state) = state_parts::join(&layout, &files) else {
        let path = meta_path(group_dir, which.number);
        return Err(envelope::invalid(format!("{} is corrupt: its parts do not match", path.display())));
    };
    Ok(Meta { state, ..meta })
}

fn read_state_file(
    disk: &dyn Disk,
    group_dir: &Path,
    number: u64,
    crc: u32,
) -> io::Result<(Meta, Option<StateLayout>)> {
    read_either(&meta_path(group_dir, number), |path| {
        let bytes = envelope::read_file(disk, path)?;
        if crc32c::crc32c(&bytes) != crc {
            return Err(envelope::invalid(format!("{} is corrupt: its CRC does not match", path.display())));
        }
        decode_meta(path, &bytes)
    })
}

/// Verifies the state files that `which` needs, and the copies that they have, without holding them in memory.
pub(super) fn verify_meta(disk: &dyn Disk, group_dir: &Path, which: &MetaRef) -> io::Result<()> {
    for file in which.files() {
        let path = meta_path(group_dir, file.number);
        let copy = copy_path(&path);
        verify_file(disk, &path, file)?;
        if disk.exists(&copy) {
            verify_file(disk, &copy, file)?;
        }
    }
    Ok(())
}

fn verify_file(disk: &dyn Disk, path: &Path, which: StateFile) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Read)?;
    let bytes = file.len()?;
    let mut crc = 0;
    for at in (0..bytes).step_by(SCAN_BYTES) {
        crc = crc32c::crc32c_append(crc, &file.read_exact_at((bytes - at).min(SCAN_BYTES as u64) as usize, at)?);
    }
    if crc != which.crc {
        return Err(envelope::invalid(format!("{} is corrupt: its CRC does not match", path.display())));
    }
    Ok(())
}

/// Returns the intact state file with the latest position in a replica's directory. Its state may be incomplete.
pub(super) fn read_newest_meta(disk: &dyn Disk, group_dir: &Path) -> Option<Meta> {
    let metas = disk.list(group_dir).ok()?.into_iter().filter_map(|name| {
        let number = meta_number(&name)?;
        let path = group_dir.join(name);
        Some((number, decode_meta(&path, &envelope::read_file(disk, &path).ok()?).ok()?.0))
    });
    metas.max_by_key(|(number, meta)| (meta.index, *number)).map(|(_, meta)| meta)
}

fn decode_meta(path: &Path, bytes: &[u8]) -> io::Result<(Meta, Option<StateLayout>)> {
    let (mut meta, bodies, layout): (Meta, Vec<Option<BodiesRecord>>, _) = match envelope::version(META_MAGIC, bytes) {
        Some(META_VERSION_WITH_PARTS) => {
            let (meta, bodies, layout) = envelope::unseal(path, META_MAGIC, META_VERSION_WITH_PARTS, bytes)?;
            (meta, bodies, Some(layout))
        }
        Some(META_VERSION_WITH_BODIES) => {
            let (meta, bodies) = envelope::unseal(path, META_MAGIC, META_VERSION_WITH_BODIES, bytes)?;
            (meta, bodies, None)
        }
        _ => (envelope::unseal(path, META_MAGIC, VERSION, bytes)?, Vec::new(), None),
    };
    meta.files.iter_mut().zip(bodies).for_each(|(file, bodies)| file.bodies = bodies);
    Ok((meta, layout))
}

fn manifest_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("MANIFEST-{number}"))
}

/// Writes MANIFEST-<number> and points CURRENT at it; durable on return.
pub(super) fn write_manifest(disk: &dyn Disk, dir: &Path, manifest: &Manifest, with_copy: bool) -> io::Result<()> {
    let causes: Vec<_> = manifest.groups.iter().map(|group| group.fence_cause).collect();
    let bytes = match manifest.groups.iter().any(|group| group.fenced.is_some()) {
        true => envelope::seal(MANIFEST_MAGIC, VERSION, &(manifest, causes))?,
        false => envelope::seal(MANIFEST_MAGIC, VERSION, manifest)?,
    };
    let path = manifest_path(dir, manifest.number);
    envelope::replace(disk, &path, &bytes)?;
    if with_copy {
        envelope::replace(disk, &copy_path(&path), &bytes)?;
    }
    let current = envelope::seal(CURRENT_MAGIC, VERSION, &manifest.number)?;
    envelope::replace(disk, &dir.join("CURRENT"), &current)
}

/// Whether CURRENT and MANIFEST-<number> exist.
pub(super) fn has_manifest(disk: &dyn Disk, dir: &Path, number: u64) -> bool {
    disk.exists(&dir.join("CURRENT")) && disk.exists(&manifest_path(dir, number))
}

fn manifest_number(name: &Path) -> Option<u64> {
    original_name(name)?.strip_prefix("MANIFEST-")?.parse().ok()
}

fn read_manifest(disk: &dyn Disk, path: &Path, number: u64) -> io::Result<Manifest> {
    let bytes = envelope::read_file(disk, path)?;
    let (mut manifest, causes): (Manifest, Vec<FenceCause>) =
        match envelope::unseal(path, MANIFEST_MAGIC, VERSION, &bytes) {
            Ok(with_causes) => with_causes,
            Err(_) => (envelope::unseal(path, MANIFEST_MAGIC, VERSION, &bytes)?, Vec::new()),
        };
    for (index, group) in manifest.groups.iter_mut().enumerate() {
        group.fence_cause = causes.get(index).copied().unwrap_or_else(|| group.fence_cause_from_text());
    }

    if manifest.number != number {
        return Err(envelope::invalid(format!("{} has the contents of manifest {}", path.display(), manifest.number)));
    }
    Ok(manifest)
}

/// Returns the readable manifests up to the one in CURRENT, newest first, and the problems found. If CURRENT names no existing
/// manifest, returns all readable ones.
///
/// # Errors
/// Fails if a manifest may be intact but cannot be opened. Without it, recovery would take the journal for incomplete.
pub(super) fn read_manifests(disk: &dyn Disk, dir: &Path) -> io::Result<(Vec<Manifest>, Vec<String>)> {
    let mut problems = Vec::new();
    let numbers: BTreeSet<u64> = disk.list(dir)?.iter().filter_map(|name| manifest_number(name)).collect();
    let current_path = dir.join("CURRENT");
    let mut current: Option<u64> = match disk.exists(&current_path) {
        true => envelope::read_file(disk, &current_path)
            .and_then(|bytes| envelope::unseal(&current_path, CURRENT_MAGIC, VERSION, &bytes))
            .map_err(|error| problems.push(error.to_string()))
            .ok(),
        false if numbers.iter().any(|number| *number > 1) => {
            problems.push(format!("{} is missing", current_path.display()));
            None
        }
        // No checkpoint has completed, so the journal still holds everything that a first manifest would.
        false => return Ok((Vec::new(), problems)),
    };
    if let Some(number) = current.take_if(|number| !numbers.contains(number)) {
        problems.push(format!("{} is missing, or CURRENT is an older version", manifest_path(dir, number).display()));
    }

    let mut manifests: Vec<Manifest> = Vec::new();
    for number in numbers.into_iter().filter(|number| current.is_none_or(|current| *number <= current)) {
        match read_either(&manifest_path(dir, number), |path| read_manifest(disk, path, number)) {
            Ok(manifest) => manifests.push(manifest),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied || super::is_full(&error) => {
                return Err(error);
            }
            Err(error) => problems.push(error.to_string()),
        }
    }
    manifests.sort_unstable_by_key(|manifest| std::cmp::Reverse(manifest.number));
    if manifests.is_empty() {
        problems.push(format!("{}: no manifest can be read", dir.display()));
    }
    Ok((manifests, problems))
}

/// Removes manifests other than the two newest; a failure only costs space.
pub(super) fn remove_manifests(disk: &dyn Disk, dir: &Path, newest: u64) {
    let names = disk.list(dir).unwrap_or_default();
    let numbers = names.iter().filter_map(|name| manifest_number(name));
    for number in numbers.filter(|number| number + 1 < newest) {
        remove_with_copy(disk, &manifest_path(dir, number));
    }
}
