//! Damages, truncates, removes and temporarily hides stored files on all replicas at once, but never destroys the last copy of an event.
//!
//! One of the three nodes is the **victim**, whose files suffer anything. Each batch has a **keeper** among the other two, and is
//! corrupted elsewhere only once the keeper has checkpointed it. Segments are hidden on any node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng};
use weft_batch::{HEADER_BYTES, Header};

use crate::cluster::{Cluster, DATA};
use crate::disk::SimDisk;
use crate::history::{History, HistoryEvent};
use crate::host::NodeControl;
use crate::plan::Plan;

/// The author of these faults in the history.
pub(crate) const AUTHOR: &str = "files";
/// The size of the envelope of a state file.
const ENVELOPE_BYTES: usize = 24;

/// The file faults of one run.
pub(crate) struct FileFaults {
    nodes: Vec<Arc<NodeControl>>,
    history: History,
    rng: StdRng,
    victim: usize,
    was_victim_down: bool,
    now: Duration,
    next: Duration,
}

/// The location of a batch.
struct StoredBatch {
    header: Header,
    header_at: usize,
    body_path: PathBuf,
    body_at: usize,
}

impl StoredBatch {
    /// Any topic but the first, the publishers', may be compacted. A keeper would then drop batches that the other nodes still need,
    /// so it keeps the whole partition.
    fn keeper_index(&self) -> usize {
        let Header { topic, partition, raft_index, .. } = self.header;
        if topic == 1 { raft_index as usize % 2 } else { (topic ^ partition) as usize % 2 }
    }
}

impl FileFaults {
    pub(crate) fn new(plan: &Plan, cluster: &Cluster<'_>, history: &History) -> FileFaults {
        assert_eq!(plan.nodes, 3, "every node must have a replica of every shard");
        let mut rng = StdRng::seed_from_u64(plan.seed ^ 0xF11E);
        let victim = rng.random_range(0..3);
        let now = cluster.sim.elapsed();
        FileFaults {
            nodes: cluster.controls.clone(),
            history: history.clone(),
            rng,
            victim,
            was_victim_down: false,
            now,
            next: now,
        }
    }

    /// Strikes all nodes, if that is due.
    pub(crate) fn tick(&mut self, cluster: &Cluster<'_>) {
        self.now = cluster.sim.elapsed();
        let is_victim_down = cluster.is_down(self.victim);
        if is_victim_down && !self.was_victim_down {
            self.strike_stopped_victim();
        }
        self.was_victim_down = is_victim_down;
        if self.now < self.next {
            return;
        }

        self.next = self.now + Duration::from_millis(self.rng.random_range(500..3_000));
        self.reveal();
        for node in 0..self.nodes.len() {
            for (path, bytes) in self.nodes[node].disk.files() {
                let extension = path.extension().and_then(|it| it.to_str()).unwrap_or_default();
                match (extension, self.rng.random_range(0..24)) {
                    ("seg", 0..3) => self.hide(node, &path),
                    ("seg", 3..15) => self.corrupt_batch(node, &path),
                    ("seg" | "bodies", 20..) | ("snap" | "wal", 0) if node == self.victim && bytes > 0 => {
                        self.strike_victim(&path, bytes);
                        if extension == "snap" && self.rng.random() {
                            self.strike_victim(&path.with_extension("snap.copy"), bytes);
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Makes the hidden files accessible again.
    pub(crate) fn reveal(&self) {
        self.nodes.iter().for_each(|node| node.disk.reveal());
    }

    fn note(&self, node: usize, path: &Path, fault: &str) {
        let text = format!("{}: {} {fault}", self.nodes[node].name, path.display());
        tracing::info!(at = ?self.now, "fault: {text}");
        self.history.add_at(self.now.as_micros() as u64, AUTHOR, HistoryEvent::Fault { text });
    }

    fn hide(&self, node: usize, path: &Path) {
        self.nodes[node].disk.hide(path);
        self.note(node, path, "is hidden");
    }

    fn flip(&mut self, node: usize, path: &Path, at: u64) {
        if self.nodes[node].disk.flip(path, at, self.rng.random()).is_ok() {
            self.note(node, path, &format!("has a flipped bit at {at}"));
        }
    }

    /// The victim never has the only copy: another node has each committed event too, and keeps it until its keeper has it.
    fn strike_victim(&mut self, path: &Path, bytes: u64) {
        let is_journal = path.extension().is_some_and(|it| it == "wal");
        let at = self.rng.random_range(0..bytes);
        match self.rng.random_range(0..4) {
            0 if !is_journal => self.hide(self.victim, path),
            1 => self.remove(path),
            2 => self.truncate(path),
            _ => self.flip(self.victim, path, at),
        }
    }

    /// Truncates or removes the newest journal file, or a file of any kind, as a repair of the file system does after a crash.
    fn strike_stopped_victim(&mut self) {
        let disk = &self.nodes[self.victim].disk;
        let chosen = match self.rng.random_range(0..3) {
            0 => newest_journal_file(disk),
            _ => {
                let paths = files_by_kind(disk).into_values().choose(&mut self.rng).unwrap_or_default();
                paths.choose(&mut self.rng).cloned()
            }
        };
        let Some(path) = chosen else { return };
        if self.rng.random() {
            self.remove(&path);
        } else {
            self.truncate(&path);
        }
    }

    /// Cuts a file of the victim within the part that has been written.
    fn truncate(&mut self, path: &Path) {
        let disk = &self.nodes[self.victim].disk;
        let Ok(contents) = disk.contents(path) else { return };
        let used = contents.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let kept = self.rng.random_range(0..=used as u64);
        disk.truncate(path, kept).expect("it was just read");
        self.note(self.victim, path, &format!("is truncated to {kept} bytes"));
    }

    fn remove(&self, path: &Path) {
        self.nodes[self.victim].disk.clear(path);
        self.note(self.victim, path, "is removed");
    }

    fn corrupt_batch(&mut self, node: usize, path: &Path) {
        let Some(shard_dir) = path.ancestors().nth(3) else { return };
        let keepers = [1, 2].map(|step| (self.victim + step) % 3);
        // Damage to a body that no checkpoint covers fences its replica, and two fences would stop the shard.
        let covered =
            keepers.map(|keeper| checkpointed_index(&self.nodes[keeper].disk, shard_dir)).into_iter().min().flatten();
        let mut batches = locate_batches(&self.nodes[node].disk, path);
        batches.retain(|it| Some(it.header.raft_index) <= covered && keepers[it.keeper_index()] != node);
        if batches.is_empty() {
            return;
        }

        let batch = &batches[self.rng.random_range(0..batches.len())];
        let byte = self.rng.random_range(0..batch.header.len as usize);
        match byte.checked_sub(HEADER_BYTES) {
            Some(byte) => self.flip(node, &batch.body_path, (batch.body_at + byte) as u64),
            None => self.flip(node, path, (batch.header_at + byte) as u64),
        }
    }
}

/// Groups the stored files by their names without digits, so that many segments do not crowd out the only file of a kind.
fn files_by_kind(disk: &SimDisk) -> BTreeMap<String, Vec<PathBuf>> {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for (path, _) in disk.files().into_iter().filter(|(path, bytes)| path.starts_with(DATA) && *bytes > 0) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().replace(char::is_numeric, "");
        kinds.entry(name).or_default().push(path);
    }

    // A node does not start without its identity, and an earlier fault may have hit one copy.
    let [identity, copy] = ["FORMAT", "FORMAT.copy"].map(|name| disk.contents(&Path::new(DATA).join(name)).ok());
    if identity != copy {
        kinds.retain(|name, _| !name.starts_with("FORMAT"));
    }
    kinds
}

/// Returns the journal file that starts with the latest frame.
pub fn newest_journal_file(disk: &SimDisk) -> Option<PathBuf> {
    let paths = disk.files().into_iter().map(|(path, _)| path);
    let first_stamp = |path: &PathBuf| disk.contents(path).ok()?.as_slice().try_get_u64_le().ok();
    paths.filter(|path| path.extension().is_some_and(|it| it == "wal")).max_by_key(first_stamp)
}

/// Returns the log index of a shard's oldest state file.
fn checkpointed_index(disk: &SimDisk, shard_dir: &Path) -> Option<u64> {
    let paths = disk.files().into_iter().map(|(path, _)| path);
    let states = paths.filter(|path| path.starts_with(shard_dir) && path.extension().is_some_and(|it| it == "snap"));
    let index_of = |path: PathBuf| {
        // The file starts with the group, the replica, the term and the index, as varints.
        let contents = disk.contents(&path).ok()?;
        let varint = contents.get(ENVELOPE_BYTES..)?.split_inclusive(|byte| *byte < 0x80).nth(3)?;
        Some(varint.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
    };
    states.map(index_of).min().flatten()
}

/// Returns a segment's batches, up to its first damage.
fn locate_batches(disk: &SimDisk, path: &Path) -> Vec<StoredBatch> {
    let stored = disk.contents(path).unwrap_or_default();
    let mut rest = stored.as_slice();
    let mut next = || {
        let mut body = None;
        if let Some(reference) = rest.strip_prefix(b"WREF") {
            rest = reference;
            let name = format!("{:020}.bodies", rest.try_get_u64_le().ok()?);
            body = Some((path.with_file_name(name), rest.try_get_u64_le().ok()? as usize));
        }
        let header = Header::read(rest).ok()?;
        let header_at = stored.len() - rest.len();
        rest = rest.get(if body.is_some() { HEADER_BYTES } else { header.len as usize }..)?;
        let (body_path, body_at) = body.unwrap_or_else(|| (path.to_owned(), header_at + HEADER_BYTES));

        // A flipped length would extend the batch into its neighbour, which may be a last copy.
        let contents = disk.contents(&body_path).ok()?;
        let body = contents.get(body_at..)?.get(..header.body_len())?;
        weft_batch::Batch::parse([&header.write()[..], body].concat().into()).ok()?.check_body().ok()?;
        Some(StoredBatch { header, header_at, body_path, body_at })
    };
    std::iter::from_fn(&mut next).collect()
}
