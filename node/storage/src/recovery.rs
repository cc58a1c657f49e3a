//! Reconstructs a data directory's state from the manifest, the state files and the journal. Never writes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use weft_cluster_base::ids::{Generation, LogPosition, RaftGroup};

use super::StoredVote;
use super::body_files::body_path;
use super::frame::{Frame, JournalPosition, Kind, Record, RecordPayload, SOME, VOTE_COMMITTED, VOTED_FOR};
use super::journal_head::{self, Head};
use super::meta::{self, FenceCause, GroupRecord, Manifest, Meta, MetaRef, Switch};
use super::scan::{self, Scan, ScannedFrame};
use super::slots::file_name;
use super::split_entry::BodyRow;
use weft_host::{Disk, OpenMode};

/// A generation's LSNs start at `generation << GENERATION_SHIFT`, so the LSN of a torn frame is never reused.
pub(super) const GENERATION_SHIFT: u32 = 40;

/// A log entry found in the journal.
#[derive(Clone, Debug)]
pub(super) struct LoadedEntry {
    pub(super) term: u64,
    pub(super) position: JournalPosition,
    pub(super) bytes: u32,
    pub(super) crc: u32,
    /// The bodies that are in body files.
    pub(super) bodies: Vec<BodyRow>,
}

impl LoadedEntry {
    /// Describes an `Entry` record, or a `SplitEntry` record whose table can be read.
    fn of(record: &Record, position: JournalPosition, payload: Option<&RecordPayload>) -> Option<LoadedEntry> {
        let (bodies, bytes) = match (record.kind, payload) {
            (Kind::Entry, _) => (Vec::new(), record.bytes),
            (Kind::SplitEntry, Some(RecordPayload::Table(rows, bytes))) => (rows.clone(), *bytes),
            _ => return None,
        };
        Some(LoadedEntry { term: record.term, position, bytes, crc: record.crc, bodies })
    }
}

/// A Raft group's recovered state.
#[derive(Debug, Default)]
pub(super) struct LoadedGroup {
    pub(super) replica: u64,
    /// The frame with the replica's Create record, if it was replayed. Earlier frames belong to its predecessors.
    created_lsn: u64,
    pub(super) vote: Option<StoredVote>,
    pub(super) committed: Option<LogPosition>,
    pub(super) purged: Option<LogPosition>,
    pub(super) checkpoint: Option<MetaRef>,
    /// The contents of the state file that `checkpoint` refers to.
    pub(super) meta: Option<Meta>,
    pub(super) entries: BTreeMap<u64, LoadedEntry>,
    pub(super) fenced: Option<String>,
    /// Whether only a state file or a body file caused the fence. The log is then complete, and the next start checks again.
    pub(super) is_fence_provisional: bool,
    /// A fence in the manifest that one of the replica's own files caused.
    stored_file_fence: Option<String>,
    /// The body files in which an applied entry's body is damaged, with the reasons.
    pub(super) damaged_bodies: BTreeMap<PathBuf, String>,
}

/// A data directory's recovered state.
pub(super) struct LoadedDirectory {
    pub(super) manifest: Manifest,
    pub(super) groups: BTreeMap<u64, LoadedGroup>,
    pub(super) scan: Scan,
    /// The LSN and CRC of the last complete frame.
    pub(super) last: (u64, u32),
    /// The journal file of that frame, unless the frame is below the floor.
    pub(super) last_slot: Option<u32>,
    pub(super) head: Option<Head>,
    /// Whether frames with unknown contents were lost.
    pub(super) lost: bool,
    /// Whether acknowledged frames may have followed the last one that was found.
    pub(super) is_end_lost: bool,
    /// Descriptions of the corruption found, for operators.
    pub(super) problems: Vec<String>,
}

/// Reads the manifest, the journal and the state files. `level` and `generation` are those that the last process left in FORMAT.
pub(super) fn load(disk: &dyn Disk, dir: &Path, level: u32, generation: Generation) -> io::Result<LoadedDirectory> {
    let (manifests, mut problems) = meta::read_manifests(disk, dir)?;
    // Read before the journal, which a running node extends during a dump.
    let head = journal_head::read(disk, dir, level, &mut problems)?;
    let manifest = manifests.into_iter().next().unwrap_or_default();
    let journal = dir.join("journal");
    let lsn_end = (generation.0 + 1) << GENERATION_SHIFT;
    let scan = scan::scan(disk, &journal, manifest.floor_lsn, manifest.floor_prev_crc, lsn_end)?;
    let groups = manifest.groups.iter().map(|record| (record.group, LoadedGroup::of(record))).collect();
    let last = (manifest.floor_lsn.saturating_sub(1), manifest.floor_prev_crc);
    let mut loaded = LoadedDirectory {
        manifest,
        groups,
        scan,
        last,
        last_slot: None,
        head,
        lost: false,
        is_end_lost: false,
        problems,
    };
    let end = loaded.replay();
    if let Some(reason) = loaded.find_lost_end(&journal, level, end) {
        loaded.is_end_lost = true;
        loaded.damage(&reason, None);
    }
    let journal_generation = loaded.last.0.max(loaded.durable_lsn()) >> GENERATION_SHIFT;
    if journal_generation > generation.0 {
        loaded.problems.push(format!(
            "FORMAT is an older version: it records start {}, but the journal has frames of start {journal_generation}",
            generation.0
        ));
    }

    for (id, group) in &mut loaded.groups {
        group.validate(disk, dir, *id);
        if let Some(reason) = &group.fenced {
            loaded.problems.push(format!("group {}: {reason}", RaftGroup(*id)));
        }
    }
    loaded.add_remains();
    Ok(loaded)
}

/// Returns a frame's records, each with its position and its decoded payload.
fn records_of(slot: u32, frame: &Frame) -> impl Iterator<Item = (&Record, JournalPosition, Option<&RecordPayload>)> {
    let mut payloads = frame.payloads.iter().peekable();
    frame.records.iter().enumerate().map(move |(number, (record, at))| {
        let payload = payloads.next_if(|(of, _)| *of == number).map(|(_, payload)| payload);
        (record, JournalPosition { slot, frame: frame.start, at: *at, lsn: frame.lsn }, payload)
    })
}

impl LoadedDirectory {
    /// Applies the journal's frames in order. Corruption fences the affected groups. Returns the LSN of the last frame that is not torn.
    fn replay(&mut self) -> u64 {
        let events = std::mem::take(&mut self.scan.events);
        let remains = std::mem::take(&mut self.scan.remains);
        let mut corrupt = 0;
        let mut corrupt_groups_known = true;
        let mut last_corrupt = 0;
        // The header CRC of the previous frame, if only its payloads are damaged. The next frame may be from a later start.
        let mut corrupt_crc = None;
        for (lsn, event) in events {
            match event {
                ScannedFrame::Corrupt(groups) => {
                    (corrupt, last_corrupt) = (corrupt + 1, lsn);
                    corrupt_groups_known &= groups.is_some();
                    corrupt_crc = None;
                    self.damage(&format!("journal frame {lsn} does not match its CRC"), groups.as_deref());
                    if let Some(damaged) = groups
                        && let Some((slot, frame)) = remains.iter().find(|(_, frame)| frame.lsn == lsn)
                    {
                        let (last_lsn, last_crc) = self.last;
                        let follows = frame.prev_crc == last_crc || corrupt_groups_known && lsn - last_lsn == corrupt;
                        self.replay_intact_groups(*slot, frame, &damaged, follows);
                        corrupt_crc = follows.then_some(frame.crc);
                    }
                }
                ScannedFrame::Frame(slot, frame) => {
                    let (last_lsn, last_crc) = self.last;
                    let chained = [corrupt_crc.take(), Some(last_crc)].contains(&Some(frame.prev_crc));
                    let explained = corrupt > 0 && corrupt_groups_known && frame.lsn - last_lsn == corrupt + 1;
                    if !chained && !explained {
                        self.damage(&format!("journal frames between {last_lsn} and {lsn} are missing"), None);
                    }
                    self.last = (frame.lsn, frame.crc);
                    self.last_slot = Some(slot);
                    (corrupt, corrupt_groups_known) = (0, true);
                    for (record, position, payload) in records_of(slot, &frame) {
                        self.record(record, position, payload);
                    }
                }
            }
        }
        self.scan.remains = remains;
        self.last.0.max(last_corrupt)
    }

    /// The last frame that another file records as durable.
    pub(super) fn durable_lsn(&self) -> u64 {
        self.manifest.durable_lsn.max(self.head.map_or(0, |head| head.lsn))
    }

    /// Returns why acknowledged frames may have followed `end`, the last one that was found.
    fn find_lost_end(&self, journal: &Path, level: u32, end: u64) -> Option<String> {
        let floor = self.manifest.floor_lsn.max(1);
        match self.head {
            None if journal_head::is_required(level) => {
                return Some("neither HEAD nor HEAD.copy can be read, so the journal's end is unknown".to_owned());
            }
            // If a later file has a frame, the CRC chain has covered the recorded one.
            Some(head) if head.lsn >= floor && (end <= head.lsn || self.last_slot == Some(head.slot)) => {
                let path = journal.join(file_name(head.slot));
                match self.scan.slots.get(&head.slot) {
                    None if head.file_bytes > 0 => return Some(format!("{} is missing", path.display())),
                    Some(file) if file.bytes < head.file_bytes => {
                        let path = path.display();
                        return Some(format!("{path} was truncated from {} to {} bytes", head.file_bytes, file.bytes));
                    }
                    _ => {}
                }
            }
            _ => {}
        }

        let durable = self.durable_lsn();
        (end < durable && durable >= floor)
            .then(|| format!("the journal ends at frame {end}, but was durable up to {durable}"))
    }

    /// Applies the records of the groups that only share a frame with the `damaged` ones. Each record has its own CRC. If the frame
    /// is not known to follow the previous one, fences those groups instead.
    fn replay_intact_groups(&mut self, slot: u32, frame: &Frame, damaged: &[u64], follows: bool) {
        if !follows {
            let groups: Vec<u64> = frame.records.iter().map(|(record, _)| record.group).collect();
            return self.damage(&format!("journal frames before {} may be missing", frame.lsn), Some(&groups));
        }
        for (record, position, payload) in records_of(slot, frame) {
            if !damaged.contains(&record.group) {
                self.record(record, position, payload);
            }
        }
    }

    fn damage(&mut self, reason: &str, groups: Option<&[u64]>) {
        self.problems.push(reason.to_owned());
        self.lost |= groups.is_none();
        for (id, group) in &mut self.groups {
            if groups.is_none_or(|groups| groups.contains(id)) {
                group.fence(reason);
            }
        }
        for id in groups.into_iter().flatten().filter(|id| **id != 0) {
            self.groups.entry(*id).or_default().fence(reason);
        }
    }

    /// Gives the groups that have lost their logs their entries from damaged frames, for `salvage` to verify.
    fn add_remains(&mut self) {
        for (slot, frame) in std::mem::take(&mut self.scan.remains) {
            for (record, position, payload) in records_of(slot, &frame) {
                if let Some(group) = self.groups.get_mut(&record.group)
                    && group.fenced.is_some()
                    && !group.is_fence_provisional
                    && frame.lsn > group.created_lsn
                    && group.entries.get(&record.index).is_none_or(|known| known.position.lsn < frame.lsn)
                    && let Some(entry) = LoadedEntry::of(record, position, payload)
                {
                    group.entries.insert(record.index, entry);
                }
            }
        }
    }

    fn record(&mut self, record: &Record, position: JournalPosition, payload: Option<&RecordPayload>) {
        let at = LogPosition { term: record.term, index: record.index };
        match record.kind {
            Kind::Seal => return,
            Kind::Delete => {
                self.groups.remove(&record.group);
                return;
            }
            Kind::Create => {
                // If the manifest lists this replica, its record is newer than the Create record.
                let known = self
                    .manifest
                    .groups
                    .iter()
                    .find(|known| known.group == record.group && known.replica == record.index);
                let group = known.map_or_else(LoadedGroup::default, LoadedGroup::of);
                self.groups
                    .insert(record.group, LoadedGroup { replica: record.index, created_lsn: position.lsn, ..group });
                return;
            }
            _ => {}
        }
        if self.lost && !self.groups.contains_key(&record.group) {
            let group = self.groups.entry(record.group).or_default();
            group.fence("its creation record is in a corrupt part of the journal");
        }
        // Frames older than the manifest may have records of groups that were deleted since.
        let Some(group) = self.groups.get_mut(&record.group) else { return };
        match record.kind {
            Kind::Entry | Kind::SplitEntry => {
                let Some(entry) = LoadedEntry::of(record, position, payload) else {
                    return group.fence("a SplitEntry record cannot be read");
                };
                group.entries.insert(record.index, entry);
            }
            Kind::Vote => {
                let voted_for = (record.flags & VOTED_FOR != 0).then_some(record.index);
                let vote = StoredVote { term: record.term, voted_for, committed: record.flags & VOTE_COMMITTED != 0 };
                if group.vote.is_none_or(|old| old.term <= vote.term) {
                    group.vote = Some(vote);
                }
            }
            Kind::Committed => group.committed = group.committed.max(Some(at)),
            Kind::Truncate => {
                let end = if record.flags & SOME != 0 { record.index + 1 } else { 0 };
                drop(group.entries.split_off(&end));
            }
            Kind::Purge => group.purge(at),
            Kind::Install => match payload {
                Some(RecordPayload::Bytes(bytes)) if let Ok(switch) = postcard::from_bytes::<Switch>(bytes) => {
                    group.install(at, switch.meta);
                }
                _ => group.fence("an Install record cannot be read"),
            },
            Kind::Seal | Kind::Delete | Kind::Create => {}
        }
    }
}

impl LoadedGroup {
    fn of(record: &GroupRecord) -> LoadedGroup {
        let (fenced, stored_file_fence) = match record.fence_cause {
            FenceCause::Log => (record.fenced.clone(), None),
            FenceCause::ReplicaFile => (None, record.fenced.clone()),
        };
        LoadedGroup {
            replica: record.replica,
            vote: record.vote.map(meta::unpack_vote),
            committed: record.committed.map(meta::unpack),
            purged: record.purged.map(meta::unpack),
            checkpoint: record.checkpoint.clone(),
            fenced,
            stored_file_fence,
            ..LoadedGroup::default()
        }
    }

    pub(super) fn fence(&mut self, reason: &str) {
        self.fenced.get_or_insert_with(|| reason.to_owned());
    }

    fn purge(&mut self, at: LogPosition) {
        self.entries = self.entries.split_off(&(at.index + 1));
        if self.purged.is_none_or(|purged| purged.index < at.index) {
            self.purged = Some(at);
        }
    }

    fn install(&mut self, at: LogPosition, meta: MetaRef) {
        if self.entries.get(&at.index).is_none_or(|entry| entry.term != at.term) && self.purged != Some(at) {
            self.entries.clear();
        }
        self.purge(at);
        self.committed = self.committed.max(Some(at));
        // Compare positions, not numbers: a checkpoint taken while the snapshot was being received has a higher number
        // but an older state.
        if self.checkpoint.as_ref().is_none_or(|old| old.index < meta.index) {
            self.checkpoint = Some(meta);
        }
    }

    /// After the replay, checks that the log and the state file are complete, and fences the group if not.
    fn validate(&mut self, disk: &dyn Disk, dir: &Path, id: u64) {
        if let Some(purged) = self.purged {
            self.entries = self.entries.split_off(&(purged.index + 1));
        }
        let first = self.purged.map_or(0, |purged| purged.index + 1);
        let gap = (first..).zip(self.entries.keys()).find(|(due, found)| due != *found);
        if let Some((due, found)) = gap {
            self.fence(&format!("log entry {due} is missing, but entry {found} is present"));
        }
        if self.purged.map(|at| at.index) > self.checkpoint.as_ref().map(|meta| meta.index) {
            self.fence("the log is purged past the last state that can be read");
        }
        if let Some(reason) = self.stored_file_fence.take().filter(|_| !self.has_log_tail()) {
            self.fence(&reason);
        }

        let has_log = self.fenced.is_none();
        let replica_dir = meta::group_dir(dir, RaftGroup(id), self.replica);
        match self.checkpoint.as_mut().map(|checkpoint| meta::read_meta(disk, &replica_dir, checkpoint)).transpose() {
            Ok(meta) => self.meta = meta,
            Err(error) => self.fence(&error.to_string()),
        }
        self.validate_bodies(disk, &replica_dir);
        self.is_fence_provisional = has_log && self.fenced.is_some();
    }

    /// Whether the journal still has the end of the log. Checkpoints release the frames of a fenced group, oldest first, so an empty
    /// log may have lost acknowledged entries.
    fn has_log_tail(&self) -> bool {
        let known = self.committed.map(|at| at.index).max(self.checkpoint.as_ref().map(|meta| meta.index));
        self.entries.keys().next_back().is_some_and(|last| Some(*last) >= known)
    }

    /// Verifies the bodies of the log's entries. An entry that the checkpoint covers is purged if its body is damaged.
    fn validate_bodies(&mut self, disk: &dyn Disk, replica_dir: &Path) {
        let applied = self.checkpoint.as_ref().map(|meta| meta.index);
        let mut purge_to = None;
        for (index, entry) in &self.entries {
            for row in &entry.bodies {
                let path = body_path(replica_dir, row.partition, row.file);
                let Err(error) = row.read(&path, |path| disk.open(path, OpenMode::Read)) else { continue };
                if Some(*index) > applied {
                    self.fenced.get_or_insert(error.to_string());
                    return;
                }
                purge_to = Some(LogPosition { term: entry.term, index: *index });
                self.damaged_bodies.insert(path, error.to_string());
            }
        }
        if let Some(at) = purge_to {
            self.purge(at);
        }
    }
}
