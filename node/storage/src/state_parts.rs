//! Splits a large state into parts, so that a checkpoint writes only those that earlier state files lack.
//!
//! The content decides where a part ends, so an insertion changes only the parts around it. A state file holds its new parts and
//! refers to the others in earlier state files, its bases.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use serde::{Deserialize, Serialize};

use super::meta::MetaRef;

/// A smaller state is written whole.
pub(super) const SPLIT_BYTES_MIN: usize = 32 << 10;
const PART_BYTES_MIN: usize = 1 << 10;
const PART_BYTES_MAX: usize = 8 << 10;

/// A state file that a checkpoint needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StateFile {
    pub(super) number: u64,
    /// CRC-32C of the whole file.
    pub(super) crc: u32,
    /// The size of the parts in it.
    pub(super) state_bytes: u64,
}

/// A range of the parts in one state file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartRange {
    pub(super) file: u64,
    pub(super) start: u64,
    pub(super) end: u64,
}

/// Describes how a state is put together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StateLayout {
    pub(super) bases: Vec<StateFile>,
    pub(super) ranges: Vec<PartRange>,
    /// CRC-32C of the whole state.
    pub(super) crc: u32,
}

/// Identifies a part's content by two independent hashes.
type PartKey = (u64, u32);

/// What a process knows about the files of a checkpoint.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct StoredParts {
    pub(super) bases: Vec<StateFile>,
    /// The size of the parts in the checkpoint's own file, or 0 if it is unknown.
    pub(super) own_bytes: u64,
    /// Empty unless this process has split the state, so the first checkpoint after a start or a snapshot writes every part.
    pub(super) index: BTreeMap<PartKey, PartRange>,
}

/// A state that is ready to be written.
pub(super) struct SplitState {
    /// The parts that no base has.
    pub(super) new_parts: Vec<u8>,
    pub(super) layout: StateLayout,
    pub(super) index: BTreeMap<PartKey, PartRange>,
}

/// Splits `state` for the state file `number`, reusing parts of `previous`. `secret` keeps clients from choosing colliding contents.
pub(super) fn split(state: &[u8], number: u64, previous: Option<&MetaRef>, secret: &[u8]) -> SplitState {
    let mut parts = Vec::new();
    let mut rest = state;
    while !rest.is_empty() {
        let part;
        (part, rest) = rest.split_at(first_part_len(rest));
        let mut hasher = DefaultHasher::new();
        hasher.write(secret);
        hasher.write(part);
        parts.push(((hasher.finish(), crc32c::crc32c(part)), part));
    }

    let mut index = BTreeMap::new();
    let mut layout = StateLayout { crc: crc32c::crc32c(state), ..StateLayout::default() };
    if let Some(previous) = previous {
        let mut new_bytes = 0;
        for (key, part) in &parts {
            match previous.parts.index.get(key) {
                Some(range) => index.extend([(*key, *range)]),
                None => new_bytes += part.len() as u64,
            }
        }
        layout.bases = choose_bases(previous, &index, new_bytes);
        index.retain(|_, range| layout.bases.iter().any(|base| base.number == range.file));
    }

    let mut new_parts = Vec::new();
    for (key, part) in parts {
        let range = *index.entry(key).or_insert_with(|| {
            let start = new_parts.len() as u64;
            new_parts.extend_from_slice(part);
            PartRange { file: number, start, end: new_parts.len() as u64 }
        });
        match layout.ranges.last_mut() {
            Some(last) if (last.file, last.end) == (range.file, range.start) => last.end = range.end,
            _ => layout.ranges.push(range),
        }
    }
    SplitState { new_parts, layout, index }
}

/// Ends a part where a hash of the last eight bytes is greatest. The usual rule, to wait for a rare hash, finds no boundary in a
/// column of repeated values, and an insertion would then shift all later parts.
fn first_part_len(bytes: &[u8]) -> usize {
    /// An odd constant whose bits are well mixed.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    if bytes.len() <= PART_BYTES_MAX {
        return bytes.len();
    }

    let mut window = 0u64;
    let mut greatest = 0;
    let mut len = 0;
    let mut at = PART_BYTES_MIN - size_of::<u64>();
    while at < PART_BYTES_MAX {
        window = window << 8 | u64::from(bytes[at]);
        at += 1;
        let hash = window.wrapping_mul(MULTIPLIER);
        if hash >= greatest && at >= PART_BYTES_MIN {
            (greatest, len) = (hash, at);
        }
    }
    len
}

/// Returns the files of `previous` whose `reused` parts stay where they are.
///
/// At least half of a base is in use, which bounds the disk space. Each base also has more parts in use than all smaller ones and the
/// new parts together, so the number of bases, and of the times that a part is moved, is logarithmic.
fn choose_bases(previous: &MetaRef, reused: &BTreeMap<PartKey, PartRange>, new_bytes: u64) -> Vec<StateFile> {
    let mut used: BTreeMap<u64, u64> = BTreeMap::new();
    for range in reused.values() {
        *used.entry(range.file).or_default() += range.end - range.start;
    }
    let mut files: Vec<_> = previous.files().filter_map(|file| Some((*used.get(&file.number)?, file))).collect();
    files.sort_by_key(|(used_bytes, _)| *used_bytes);

    let mut bases = Vec::new();
    let mut smaller_bytes = new_bytes;
    for (used_bytes, file) in files {
        if used_bytes <= smaller_bytes || used_bytes * 2 < file.state_bytes {
            bases.clear();
        } else {
            bases.push(file);
        }
        smaller_bytes += used_bytes;
    }
    bases
}

/// Puts a state together from the parts in `files`, by their numbers. Returns `None` if they do not fit `layout`.
pub(super) fn join(layout: &StateLayout, files: &BTreeMap<u64, Vec<u8>>) -> Option<Vec<u8>> {
    let mut state = Vec::new();
    for range in &layout.ranges {
        state.extend_from_slice(files.get(&range.file)?.get(range.start as usize..range.end as usize)?);
    }
    (crc32c::crc32c(&state) == layout.crc).then_some(state)
}
