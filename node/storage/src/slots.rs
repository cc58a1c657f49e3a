//! The journal's files: a ring of preallocated, reusable slots.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use tokio::sync::Notify;

use super::envelope::invalid;
use super::frame::{self, ALIGN_BYTES, JournalPosition};
use weft_host::{BLOCK_BYTES, Disk, DiskFile, OpenMode};

/// Zeros are written in pieces of this size.
const ZEROS_BYTES: usize = 1 << 20;
/// For frames up to this size, syncing the metadata of newly written blocks takes about as long as the frame itself, so
/// zero-filling a file pays off. For larger frames that is cheaper than writing the whole file twice.
const SMALL_FRAME_BYTES: u64 = 64 << 10;
/// The approximate number of frames in the moving average of frame sizes.
const FRAMES_IN_MEAN: u64 = 16;

/// The frames that a slot holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotUsage {
    pub(super) first_lsn: u64,
    pub(super) first_prev_crc: u32,
    pub(super) last_lsn: u64,
}

/// One journal file.
pub(super) struct Slot {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: u64,
    /// Whether the file was only allocated: it was not zero-filled and has not yet been written to its end.
    pub(super) is_blank: bool,
    /// `None` if the slot is free.
    pub(super) used: Option<SlotUsage>,
}

/// All journal files of a node.
pub(super) struct Slots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    slot_bytes: u64,
    ring: Mutex<Ring>,
    pub(super) damage_found: Notify,
}

#[derive(Default)]
struct Ring {
    slots: BTreeMap<u32, Slot>,
    /// The slots whose files were deleted or replaced. They take no frames until they are restored.
    unlinked: BTreeSet<u32>,
    /// The slots with a corrupt frame. They take no frames, and are deleted once they are free.
    damaged: BTreeSet<u32>,
    id_next: u32,
    active: Option<u32>,
    /// Where the next frame goes in the active slot.
    at: u64,
    /// The moving average of frame sizes.
    mean_bytes: u64,
}

/// Where a frame is to be written.
pub(super) struct Target {
    pub(super) slot: u32,
    pub(super) at: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) file_bytes: u64,
}

/// The name of a slot's file.
pub(super) fn file_name(slot: u32) -> String {
    format!("J-{slot:08}.wal")
}

/// The slot of a file name.
pub(super) fn slot_of(name: &Path) -> Option<u32> {
    name.to_str()?.strip_prefix("J-")?.strip_suffix(".wal")?.parse().ok()
}

impl Slots {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, slot_bytes: u64, slots: BTreeMap<u32, Slot>) -> Slots {
        let id_next = slots.keys().next_back().map_or(0, |last| last + 1);
        let slot_bytes = slot_bytes.max(ALIGN_BYTES as u64).next_multiple_of(ALIGN_BYTES as u64);
        let ring = Mutex::new(Ring { slots, id_next, ..Ring::default() });
        Slots { disk, dir, slot_bytes, ring, damage_found: Notify::new() }
    }

    /// Finds space for a frame of `bytes` bytes: in the active slot, in a free slot that is large enough, or in a new
    /// slot at least as large as the frame. While frames are small, a blank slot is abandoned as soon as a zero-filled
    /// one is free.
    pub(super) fn allocate(&self, bytes: u64, lsn: u64, prev_crc: u32) -> io::Result<Target> {
        if let Some(target) = self.ring.lock().allocate(bytes, lsn, prev_crc) {
            return Ok(target);
        }
        self.add(bytes, false)?;
        self.ring
            .lock()
            .allocate(bytes, lsn, prev_crc)
            .ok_or_else(|| io::Error::other("a journal file just made is not free"))
    }

    /// Creates a slot of at least `bytes` bytes. If `zeros` is set the file is zero-filled, so that later syncs change
    /// no metadata.
    ///
    /// # Errors
    /// A disk error, such as `StorageFull`. The incomplete file is deleted.
    pub(super) fn add(&self, bytes: u64, zeros: bool) -> io::Result<()> {
        let id = {
            let mut ring = self.ring.lock();
            ring.id_next += 1;
            ring.id_next - 1
        };
        let bytes = bytes.max(self.slot_bytes);
        let path = self.dir.join(file_name(id));
        let file = self.disk.open_direct(&path, OpenMode::Replace)?;
        if let Err(error) = fill(&*file, bytes, zeros).and_then(|()| self.disk.sync_dir(&self.dir)) {
            // Release the space of the incomplete file.
            drop(self.disk.remove(&path));
            return Err(error);
        }
        self.ring.lock().slots.insert(id, Slot { file, bytes, is_blank: !zeros, used: None });
        Ok(())
    }

    /// Whether recent frames were small, which is when zero-filling a slot pays off.
    pub(super) fn has_small_frames(&self) -> bool {
        self.ring.lock().has_small_frames()
    }

    /// Returns the total number of slots and the number of free slots.
    pub(super) fn count(&self) -> (usize, usize) {
        let ring = self.ring.lock();
        (ring.slots.len(), ring.slots.values().filter(|slot| slot.used.is_none()).count())
    }

    /// Records that a frame was written at the target that `allocate` returned.
    pub(super) fn written(&self, target: &Target, bytes: u64, lsn: u64) {
        let mut ring = self.ring.lock();
        assert_eq!((ring.active, ring.at), (Some(target.slot), target.at), "one frame is written at a time");
        ring.at += bytes;
        let end = ring.at;
        let slot = ring.slots.get_mut(&target.slot).expect("the active slot exists");
        assert!(end <= slot.bytes, "a frame ends within its file");
        slot.used.as_mut().expect("the active slot is in use").last_lsn = lsn;
    }

    /// Returns the LSN and `prev_crc` of the first frame of the last slot that starts at or before `lsn`, if there is
    /// one.
    pub(super) fn floor(&self, lsn: u64) -> Option<(u64, u32)> {
        let ring = self.ring.lock();
        let used = ring.slots.values().filter_map(|slot| slot.used);
        used.filter(|used| used.first_lsn <= lsn)
            .max_by_key(|used| used.first_lsn)
            .map(|used| (used.first_lsn, used.first_prev_crc))
    }

    /// Frees all slots whose frames are before `floor`; returns how many.
    pub(super) fn recycle(&self, floor: u64) -> usize {
        let mut ring = self.ring.lock();
        let active = ring.active;
        let old = ring.slots.iter_mut().filter(|(id, slot)| {
            Some(**id) != active && slot.used.is_some_and(|used| used.last_lsn < floor && used.first_lsn < floor)
        });
        old.map(|(_, slot)| slot.used = None).count()
    }

    /// Deletes free slots while there are more than `keep` slots: blank ones first, then the largest. One free slot
    /// always remains. Each call deletes only half of the excess, so that a bursty load does not keep recreating files.
    pub(super) fn shrink(&self, keep: usize) -> io::Result<()> {
        let mut free: Vec<(bool, u64, u32)> = Vec::new();
        {
            let mut ring = self.ring.lock();
            free.extend(
                ring.slots
                    .iter()
                    .filter(|(_, slot)| slot.used.is_none())
                    .map(|(id, slot)| (slot.is_blank, slot.bytes, *id)),
            );
            free.sort_unstable_by(|one, other| other.cmp(one));
            let too_many = ring.slots.len().saturating_sub(keep);
            free.truncate(too_many.div_ceil(2).min(free.len().saturating_sub(1)));
            free.iter().for_each(|(.., id)| drop(ring.slots.remove(id)));
        }
        let paths = free.iter().map(|(.., id)| self.dir.join(file_name(*id)));
        paths.filter(|path| self.disk.exists(path)).try_for_each(|path| self.disk.remove(&path))
    }

    /// Writes journal files that were deleted or replaced again, from their open descriptors. A file that is being accessed is left
    /// for the next call.
    ///
    /// # Errors
    /// `InvalidData` if a file with frames was truncated, or a disk error.
    pub(super) fn restore_unlinked(&self) -> io::Result<()> {
        let ids: Vec<u32> = self.ring.lock().slots.keys().copied().collect();
        for id in ids {
            let path = self.dir.join(file_name(id));
            let Some(file) = self.ring.lock().slots.get(&id).map(|slot| Arc::clone(&slot.file)) else { continue };
            let is_unlinked = file.is_unlinked() || !self.disk.exists(&path);
            let bytes = file.len()?;
            {
                let mut ring = self.ring.lock();
                let Some(slot) = ring.slots.get(&id) else { continue };
                if bytes < slot.bytes && slot.used.is_some() {
                    return Err(invalid(format!("{} was truncated to {bytes} bytes", path.display())));
                }
                if is_unlinked {
                    ring.unlinked.insert(id);
                }
                // Any reference besides the slot's and this one may belong to a write in progress.
                if !ring.unlinked.contains(&id) || Arc::strong_count(&file) > 2 {
                    continue;
                }
            }

            tracing::error!(path = %path.display(), "a journal file was deleted or replaced; writing it again");
            let copy = self.copy_to(&*file, &path)?;
            let mut ring = self.ring.lock();
            ring.unlinked.remove(&id);
            ring.slots.entry(id).and_modify(|slot| slot.file = copy);
        }
        Ok(())
    }

    fn copy_to(&self, file: &dyn DiskFile, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let draft = path.with_extension("tmp");
        let copy = self.disk.open_direct(&draft, OpenMode::Replace)?;
        let bytes = file.len()?;
        for at in (0..bytes).step_by(ZEROS_BYTES) {
            copy.write_at(&file.read_exact_at((bytes - at).min(ZEROS_BYTES as u64) as usize, at)?, at)?;
        }
        copy.sync_data()?;
        self.disk.rename(&draft, path)?;
        self.disk.sync_dir(&self.dir)?;
        Ok(copy)
    }

    /// Returns the first LSN and the size of each used slot, oldest first.
    pub(super) fn used(&self) -> Vec<(u64, u64)> {
        let ring = self.ring.lock();
        let mut used: Vec<_> =
            ring.slots.values().filter_map(|slot| slot.used.map(|used| (used.first_lsn, slot.bytes))).collect();
        used.sort_unstable();
        used
    }

    /// Returns the ID, frames and size of each used slot that is not known to be damaged.
    pub(super) fn intact(&self) -> Vec<(u32, SlotUsage, u64)> {
        let ring = self.ring.lock();
        let intact = ring.slots.iter().filter(|(id, _)| !ring.damaged.contains(id));
        intact.filter_map(|(id, slot)| Some((*id, slot.used?, slot.bytes))).collect()
    }

    /// Returns a slot's file, unless the slot was recycled since it got frame `lsn`.
    pub(super) fn file_with(&self, id: u32, lsn: u64) -> Option<Arc<dyn DiskFile>> {
        let ring = self.ring.lock();
        let slot = ring.slots.get(&id).filter(|slot| slot.used.is_some_and(|used| used.first_lsn <= lsn))?;
        Some(Arc::clone(&slot.file))
    }

    /// Records that frame `lsn` cannot be read back from a slot, unless the slot was recycled meanwhile.
    pub(super) fn mark_damaged(&self, id: u32, lsn: u64) {
        if self.file_with(id, lsn).is_some() && self.ring.lock().damaged.insert(id) {
            tracing::error!(path = %self.dir.join(file_name(id)).display(), lsn, "a journal file is corrupt; replacing it");
            self.damage_found.notify_one();
        }
    }

    /// Deletes the damaged slots that are free. Returns the last frame of the others, if there are any.
    pub(super) fn remove_damaged(&self) -> Option<u64> {
        let (free, last_lsn) = {
            let mut ring = self.ring.lock();
            let Ring { slots, damaged, .. } = &mut *ring;
            let free: Vec<u32> =
                damaged.extract_if(.., |id| slots.get(id).is_none_or(|it| it.used.is_none())).collect();
            slots.retain(|id, _| !free.contains(id));
            (free, damaged.iter().filter_map(|id| Some(slots.get(id)?.used?.last_lsn)).max())
        };
        // A file that stays is below the floor, where recovery ignores it.
        free.iter().for_each(|id| drop(self.disk.remove(&self.dir.join(file_name(*id)))));
        last_lsn
    }

    /// Reads a payload back and checks it.
    ///
    /// # Errors
    /// `InvalidData` if the payload is corrupt or was overwritten.
    pub(super) fn read(&self, position: &JournalPosition, bytes: u32, crc: u32) -> io::Result<Bytes> {
        if bytes == 0 {
            // An empty payload at the end of a frame may have a position in a sector that the frame does not include.
            return Ok(Bytes::new());
        }
        let file = self.ring.lock().slots.get(&position.slot).map(|slot| Arc::clone(&slot.file));
        let damaged = || {
            invalid(format!(
                "{} is corrupt: the entry at byte {} of frame {} does not match its CRC",
                self.dir.join(file_name(position.slot)).display(),
                position.at,
                position.lsn
            ))
        };
        let (start, count) = frame::span(position.at, bytes);
        let read = file.ok_or_else(damaged)?.read_exact_at(count, position.frame + start).and_then(|sectors| {
            let payload = frame::unstripe(&sectors, position.lsn, position.at, bytes);
            payload.filter(|payload| crc32c::crc32c(payload) == crc).ok_or_else(damaged)
        });
        if read.is_err() {
            self.mark_damaged(position.slot, position.lsn);
        }
        read
    }
}

/// Allocates a slot's space, so that writing frames into it cannot fail on a full disk.
fn fill(file: &dyn DiskFile, bytes: u64, zeros: bool) -> io::Result<()> {
    file.allocate(bytes)?;
    if !zeros {
        return file.sync_data();
    }
    let block = aligned_zeros();
    let mut at = 0;
    while at < bytes {
        let count = (bytes - at).min(ZEROS_BYTES as u64);
        file.write_at(&block[..count as usize], at)?;
        // Sync each piece, because on a slow disk a concurrent frame sync would wait for all unsynced zeros.
        file.sync_data()?;
        at += count;
    }
    Ok(())
}

/// Returns [`ZEROS_BYTES`] zeros that direct I/O can write without a copy. They are shared, because the allocator would keep a
/// temporary buffer resident for each thread that has filled a slot.
fn aligned_zeros() -> &'static [u8] {
    static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; ZEROS_BYTES + BLOCK_BYTES]);
    let start = ZEROS.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
    &ZEROS[start..start + ZEROS_BYTES]
}

impl Ring {
    fn takes_frames(&self, id: u32) -> bool {
        !self.unlinked.contains(&id) && !self.damaged.contains(&id)
    }

    fn has_small_frames(&self) -> bool {
        self.mean_bytes <= SMALL_FRAME_BYTES
    }

    fn allocate(&mut self, bytes: u64, lsn: u64, first_prev_crc: u32) -> Option<Target> {
        self.mean_bytes = (self.mean_bytes * (FRAMES_IN_MEAN - 1) + bytes) / FRAMES_IN_MEAN;
        let active = self.active.filter(|id| self.takes_frames(*id)).and_then(|id| self.slots.get(&id));
        let is_full = active.is_none_or(|slot| self.at + bytes > slot.bytes);
        let is_slow = self.has_small_frames() && active.is_some_and(|slot| slot.is_blank);
        let free = self
            .slots
            .iter()
            .filter(|(id, slot)| slot.used.is_none() && slot.bytes >= bytes && self.takes_frames(**id));
        // Use the smallest slot that fits, to keep large slots for large frames.
        let next = || free.clone().map(|(id, slot)| (slot.is_blank, slot.bytes, *id)).min();
        if is_full || is_slow && next().is_some_and(|(is_blank, ..)| !is_blank) {
            let (.., id) = next()?;
            if let Some(left) = self.active.and_then(|id| self.slots.get_mut(&id)) {
                left.is_blank &= !is_full;
            }
            let slot = self.slots.get_mut(&id).expect("just found");
            slot.used = Some(SlotUsage { first_lsn: lsn, first_prev_crc, last_lsn: lsn });
            (self.active, self.at) = (Some(id), 0);
        }
        let id = self.active?;
        let slot = self.slots.get(&id)?;
        Some(Target { slot: id, at: self.at, file: Arc::clone(&slot.file), file_bytes: slot.bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts bytes: currently unsynced, the peak of that, and written in total.
    #[derive(Default)]
    struct Dirty(Mutex<(usize, usize, usize)>);

    impl DiskFile for Dirty {
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            Ok(0)
        }

        fn write_at(&self, data: &[u8], _: u64) -> io::Result<()> {
            assert!(data.as_ptr().addr().is_multiple_of(BLOCK_BYTES), "direct I/O would copy an unaligned buffer");
            let (now, most, all) = &mut *self.0.lock();
            (*now, *all) = (*now + data.len(), *all + data.len());
            *most = (*most).max(*now);
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.lock().0 = 0;
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn small_frames_move_from_blank_to_zero_filled_slot() {
        let slot = |is_blank| Slot { file: Arc::new(Dirty::default()), bytes: 8 << 20, is_blank, used: None };
        let mut ring = Ring { slots: [(0, slot(true)), (1, slot(true))].into(), ..Ring::default() };
        let place = |ring: &mut Ring, bytes| {
            let target = ring.allocate(bytes, 1, 0).expect("a slot is free");
            ring.at += bytes;
            target.slot
        };
        let small = 4 << 10;
        let large = 4 << 20;
        assert_eq!([small, small, large, large].map(|bytes| place(&mut ring, bytes)), [0, 0, 0, 1]);
        ring.slots.extend([(2, slot(true)), (3, slot(false)), (4, slot(false))]);
        assert_eq!(place(&mut ring, small), 1, "one small frame among large ones");
        let mut slots: Vec<u32> = (0..4 * FRAMES_IN_MEAN).map(|_| place(&mut ring, small)).collect();
        slots.dedup();
        assert_eq!(slots, [1, 3]);
        assert_eq!([0, 1].map(|id| ring.slots[&id].is_blank), [false, true], "only the first was filled");
    }

    #[test]
    fn zero_fill_syncs_each_piece() {
        let file = Dirty::default();
        let bytes = 5 * ZEROS_BYTES + ALIGN_BYTES;
        fill(&file, bytes as u64, true).expect("nothing fails");
        assert_eq!(*file.0.lock(), (0, ZEROS_BYTES, bytes));
    }
}
