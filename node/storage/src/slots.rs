//! The journal's files: a ring of pre-written slots that are used again.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use super::envelope::invalid;
use super::frame::{self, ALIGN_BYTES, JournalPosition};
use weft_host::{BLOCK_BYTES, Disk, DiskFile, Open};

/// Zeros are written in pieces of this size.
const ZEROS_BYTES: usize = 1 << 20;
/// For frames up to this size, what a sync writes about a file's new blocks takes about as long as the frame itself. For larger ones
/// it is cheaper than to write the whole file twice.
const SMALL_FRAME_BYTES: u64 = 64 << 10;
/// The size of about so many frames says whether they are small.
const FRAMES_IN_MEAN: u64 = 16;

/// The frames that a slot holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Used {
    pub(super) first_lsn: u64,
    pub(super) first_prev_crc: u32,
    pub(super) last_lsn: u64,
}

/// One journal file.
pub(super) struct Slot {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: u64,
    /// It is not pre-written, and has not been filled since.
    pub(super) is_blank: bool,
    /// `None`: free.
    pub(super) used: Option<Used>,
}

/// All journal files of a node.
pub(super) struct Slots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    slot_bytes: u64,
    ring: Mutex<Ring>,
}

#[derive(Default)]
struct Ring {
    slots: BTreeMap<u32, Slot>,
    id_next: u32,
    active: Option<u32>,
    /// Where the next frame goes in the active slot.
    at: u64,
    /// Bytes of a frame, lately.
    mean_bytes: u64,
}

/// Where a frame is to be written.
pub(super) struct Target {
    pub(super) slot: u32,
    pub(super) at: u64,
    pub(super) file: Arc<dyn DiskFile>,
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
        Slots { disk, dir, slot_bytes, ring: Mutex::new(Ring { slots, id_next, ..Ring::default() }) }
    }

    /// A place for a frame of `bytes` bytes: in the active slot, else in a free one that is large enough, else in a
    /// new one, as large as the frame if need be. Small frames leave a blank slot as soon as a pre-written one is free.
    pub(super) fn place(&self, bytes: u64, lsn: u64, prev_crc: u32) -> io::Result<Target> {
        if let Some(target) = self.ring.lock().place(bytes, lsn, prev_crc) {
            return Ok(target);
        }
        self.add(bytes, false)?;
        self.ring
            .lock()
            .place(bytes, lsn, prev_crc)
            .ok_or_else(|| io::Error::other("a journal file just made is not free"))
    }

    /// Makes a slot with room for `bytes`. `zeros`: written to its end, so that later syncs change no metadata.
    ///
    /// # Errors
    /// `StorageFull`: no trace is left.
    pub(super) fn add(&self, bytes: u64, zeros: bool) -> io::Result<()> {
        let id = {
            let mut ring = self.ring.lock();
            ring.id_next += 1;
            ring.id_next - 1
        };
        let bytes = bytes.max(self.slot_bytes);
        let path = self.dir.join(file_name(id));
        let file = self.disk.open_direct(&path, Open::Replace)?;
        if let Err(error) = fill(&*file, bytes, zeros).and_then(|()| self.disk.sync_dir(&self.dir)) {
            // What a full disk has left of it is given back.
            drop(self.disk.remove(&path));
            return Err(error);
        }
        self.ring.lock().slots.insert(id, Slot { file, bytes, is_blank: !zeros, used: None });
        Ok(())
    }

    /// Whether frames have been small lately: only for such it pays to pre-write a slot.
    pub(super) fn has_small_frames(&self) -> bool {
        self.ring.lock().has_small_frames()
    }

    /// How many slots are there, and how many of them are free.
    pub(super) fn count(&self) -> (usize, usize) {
        let ring = self.ring.lock();
        (ring.slots.len(), ring.slots.values().filter(|slot| slot.used.is_none()).count())
    }

    /// A frame was written where `place` said.
    pub(super) fn written(&self, target: &Target, bytes: u64, lsn: u64) {
        let mut ring = self.ring.lock();
        assert_eq!((ring.active, ring.at), (Some(target.slot), target.at), "one frame is written at a time");
        ring.at += bytes;
        let end = ring.at;
        let slot = ring.slots.get_mut(&target.slot).expect("the active slot is there");
        assert!(end <= slot.bytes, "a frame ends within its file");
        slot.used.as_mut().expect("the active slot is in use").last_lsn = lsn;
    }

    /// The first frame of the slot that holds `lsn` or what is before it: its LSN and `prev_crc`. `None`: no slot is used.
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

    /// Gives back free slots when there are more than `keep`, blank ones and then the largest first, and always leaves one free:
    /// half of those too many, so that a load that comes in bursts does not make all of them again and again.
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
        free.iter().try_for_each(|(.., id)| self.disk.remove(&self.dir.join(file_name(*id))))
    }

    /// Bytes of used slots, and (first LSN, bytes) of each, oldest first.
    pub(super) fn used(&self) -> Vec<(u64, u64)> {
        let ring = self.ring.lock();
        let mut used: Vec<_> =
            ring.slots.values().filter_map(|slot| slot.used.map(|used| (used.first_lsn, slot.bytes))).collect();
        used.sort_unstable();
        used
    }

    /// Reads a payload back and checks it.
    ///
    /// # Errors
    /// `InvalidData`: it is not what was written.
    pub(super) fn read(&self, place: &JournalPosition, bytes: u32, crc: u32) -> io::Result<Bytes> {
        if bytes == 0 {
            // A blank entry has no bytes: at a frame's end its place may lie in a sector that the frame has not.
            return Ok(Bytes::new());
        }
        let file = self.ring.lock().slots.get(&place.slot).map(|slot| Arc::clone(&slot.file));
        let damaged = || {
            invalid(format!(
                "{} is corrupt: the entry at byte {} of frame {} does not match its CRC",
                self.dir.join(file_name(place.slot)).display(),
                place.at,
                place.lsn
            ))
        };
        let (start, count) = frame::span(place.at, bytes);
        let sectors = file.ok_or_else(damaged)?.read_exact_at(count, place.frame + start)?;
        let payload = frame::unstripe(&sectors, place.lsn, place.at, bytes).ok_or_else(damaged)?;
        if crc32c::crc32c(&payload) != crc {
            return Err(damaged());
        }
        Ok(payload)
    }
}

/// Sets the space of a slot aside: frames that are written into it meet no full disk.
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
        // Frames are synced meanwhile: on a slow disk each would wait for all that is not written yet.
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
    fn has_small_frames(&self) -> bool {
        self.mean_bytes <= SMALL_FRAME_BYTES
    }

    fn place(&mut self, bytes: u64, lsn: u64, first_prev_crc: u32) -> Option<Target> {
        self.mean_bytes = (self.mean_bytes * (FRAMES_IN_MEAN - 1) + bytes) / FRAMES_IN_MEAN;
        let active = self.active.and_then(|id| self.slots.get(&id));
        let is_full = active.is_none_or(|slot| self.at + bytes > slot.bytes);
        let is_slow = self.has_small_frames() && active.is_some_and(|slot| slot.is_blank);
        let free = self.slots.iter().filter(|(_, slot)| slot.used.is_none() && slot.bytes >= bytes);
        // The smallest that fits: large ones wait for large frames.
        let next = || free.clone().map(|(id, slot)| (slot.is_blank, slot.bytes, *id)).min();
        if is_full || is_slow && next().is_some_and(|(is_blank, ..)| !is_blank) {
            let (.., id) = next()?;
            if let Some(left) = self.active.and_then(|id| self.slots.get_mut(&id)) {
                left.is_blank &= !is_full;
            }
            let slot = self.slots.get_mut(&id).expect("just found");
            slot.used = Some(Used { first_lsn: lsn, first_prev_crc, last_lsn: lsn });
            (self.active, self.at) = (Some(id), 0);
        }
        let id = self.active?;
        Some(Target { slot: id, at: self.at, file: Arc::clone(&self.slots.get(&id)?.file) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes that are written and not synced: now, the most, and all.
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
    fn small_frames_leave_a_blank_file_for_one_that_is_pre_written() {
        let slot = |is_blank| Slot { file: Arc::new(Dirty::default()), bytes: 8 << 20, is_blank, used: None };
        let mut ring = Ring { slots: [(0, slot(true)), (1, slot(true))].into(), ..Ring::default() };
        let place = |ring: &mut Ring, bytes| {
            let target = ring.place(bytes, 1, 0).expect("there is room");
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
    fn no_frame_waits_for_all_of_a_file_that_is_made_beside_it() {
        let file = Dirty::default();
        let bytes = 5 * ZEROS_BYTES + ALIGN_BYTES;
        fill(&file, bytes as u64, true).expect("nothing fails");
        assert_eq!(*file.0.lock(), (0, ZEROS_BYTES, bytes));
    }
}
