//! Scans the journal files and classifies frames as complete, corrupt or torn.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::frame::{self, ALIGN_BYTES, DecodeOutcome, Frame, STAMP_BYTES};
use super::slots::{SlotUsage, slot_of};
use weft_host::{Disk, DiskFile, OpenMode};

/// The distance between the stamps that are sampled to find the end of a file's frames.
const SAMPLE_EVERY_BYTES: u64 = 128 << 10;
/// A file is read this far beyond its last current sample, so that frames after lost sectors are found.
const MARGIN_BYTES: u64 = 2 << 20;

/// A complete or corrupt frame found by the scan.
pub(super) enum ScannedFrame {
    /// A complete frame, with the ID of its journal file.
    Frame(u32, Frame),
    /// A corrupt frame, with the groups whose payloads are damaged if they are known.
    Corrupt(Option<Vec<u64>>),
}

/// A journal file.
pub(super) struct SlotScan {
    pub(super) bytes: u64,
    pub(super) used: Option<SlotUsage>,
}

/// All journal files.
#[derive(Default)]
pub(super) struct Scan {
    pub(super) slots: BTreeMap<u32, SlotScan>,
    /// The frames at or after the floor, by LSN.
    pub(super) events: BTreeMap<u64, ScannedFrame>,
    /// The corrupt and torn frames whose directories are intact, each with the ID of its journal file.
    pub(super) remains: Vec<(u32, Frame)>,
    /// The highest LSN of any complete or torn frame.
    pub(super) lsn_max: u64,
    /// The number of torn frames after the last complete one.
    pub(super) torn: usize,
}

impl Scan {
    /// Sets `first_prev_crc` of each file that starts with a torn or corrupt frame.
    ///
    /// A checkpoint can choose such a file as its floor. Recovery skips that frame, so the CRC chain continues from
    /// the last complete frame before it.
    fn chain_skipped_frames(&mut self, floor_prev_crc: u32) {
        for used in self.slots.values_mut().filter_map(|slot| slot.used.as_mut()) {
            if matches!(self.events.get(&used.first_lsn), Some(ScannedFrame::Frame(..))) {
                continue;
            }
            let prev_crc = self.events.range(..used.first_lsn).rev().find_map(|(_, event)| match event {
                ScannedFrame::Frame(_, frame) => Some(frame.crc),
                ScannedFrame::Corrupt(_) => None,
            });
            used.first_prev_crc = prev_crc.unwrap_or(floor_prev_crc);
        }
    }
}

/// Returns a file's contents, with zeros for the unused part at its end, and the position of that part.
fn read_used_part(file: &dyn DiskFile, bytes: u64, floor: u64) -> io::Result<(Vec<u8>, u64)> {
    let mut sample = bytes.saturating_sub(STAMP_BYTES as u64) / SAMPLE_EVERY_BYTES * SAMPLE_EVERY_BYTES;
    while sample > 0 && frame::stamped_lsn(&file.read_exact_at(STAMP_BYTES, sample)?) < floor.max(1) {
        sample -= SAMPLE_EVERY_BYTES;
    }

    let end = bytes.min(sample + MARGIN_BYTES);
    // The length stays, because a torn frame that exceeded it would count as corrupt.
    let mut content = vec![0; bytes as usize];
    let mut filled = 0;
    while filled < end {
        match file.read_at(&mut content[filled as usize..end as usize], filled)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => filled += count as u64,
        }
    }
    Ok((content, end))
}

/// A read error may be temporary, so the scan fails instead of fencing replicas permanently.
fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    let message = format!(
        "journal file {} cannot be read: {error}. If it has bad sectors, replace it with a copy made by \
         `dd bs=4096 conv=noerror,sync`, which loses only their contents",
        path.display()
    );
    io::Error::new(error.kind(), message)
}

/// Reads all journal files; frames before `floor` are left over from an earlier use of their file.
///
/// `lsn_end` is above every LSN that has been written.
pub(super) fn scan(disk: &dyn Disk, dir: &Path, floor: u64, floor_prev_crc: u32, lsn_end: u64) -> io::Result<Scan> {
    let mut scan = Scan::default();
    if !disk.exists(dir) {
        return Ok(scan);
    }
    let mut torn = Vec::new();
    for name in disk.list(dir)? {
        let Some(slot) = slot_of(&name) else { continue };
        let path = dir.join(&name);
        let file = disk.open(&path, OpenMode::Read)?;
        let bytes = file.len()?;
        let (content, end) = read_used_part(&*file, bytes, floor).map_err(|error| unreadable(&path, &error))?;
        let mut used: Option<SlotUsage> = None;
        let mut note = |lsn: u64, prev_crc: u32| {
            let used = used.get_or_insert(SlotUsage { first_lsn: lsn, first_prev_crc: prev_crc, last_lsn: lsn });
            used.last_lsn = used.last_lsn.max(lsn);
        };
        let mut at = 0;
        // LSNs increase within one use of a file, so a lower LSN is left over from an earlier use.
        let mut last = floor.saturating_sub(1);
        while at < end {
            let mut next = at + ALIGN_BYTES as u64;
            match frame::decode(&content, at) {
                DecodeOutcome::Complete(frame) if frame.lsn > last => {
                    (last, next) = (frame.lsn, at + frame.bytes);
                    scan.lsn_max = scan.lsn_max.max(frame.lsn);
                    note(frame.lsn, frame.prev_crc);
                    scan.events.insert(frame.lsn, ScannedFrame::Frame(slot, frame));
                }
                // No floor would pass this stamp, so it would fence the groups at every start. Its position dates it instead.
                DecodeOutcome::Corrupt { lsn, bytes: None, .. } if lsn >= lsn_end => {
                    if last >= floor.max(1) {
                        note(last + 1, 0);
                        scan.events.insert(last + 1, ScannedFrame::Corrupt(None));
                    }
                }
                DecodeOutcome::Corrupt { lsn, groups, bytes, remains } if lsn > last => {
                    // With a corrupt header the LSN comes from the stamp, which may be corrupt too, so it must not
                    // advance `last`.
                    if let Some(bytes) = bytes {
                        (last, next) = (lsn, at + bytes);
                    }
                    note(lsn, 0);
                    scan.events.insert(lsn, ScannedFrame::Corrupt(groups));
                    scan.remains.extend(remains.map(|frame| (slot, frame)));
                }
                DecodeOutcome::Torn { lsn, remains } if lsn > last => {
                    note(lsn, 0);
                    torn.push(lsn);
                    scan.remains.extend(remains.map(|frame| (slot, frame)));
                }
                _ => {}
            }
            at = next;
        }
        scan.slots.insert(slot, SlotScan { bytes, used });
    }
    scan.chain_skipped_frames(floor_prev_crc);
    let whole =
        scan.events.iter().rev().find(|(_, event)| matches!(event, ScannedFrame::Frame(..))).map_or(0, |(lsn, _)| *lsn);
    scan.torn = torn.iter().filter(|lsn| **lsn > whole).count();
    scan.lsn_max = torn.into_iter().fold(scan.lsn_max, u64::max);
    Ok(scan)
}
