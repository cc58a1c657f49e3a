//! Verifies the journal frames that a restart would replay, and replaces corrupt files while the process still has their contents.
//!
//! A quiet node keeps its frames indefinitely, and recovery would fence every group in a corrupt one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use weft_host::DiskFile;

use super::PIECE_BYTES;
use crate::Inner;
use crate::frame::{self, DecodeOutcome, Kind, Record};
use crate::group::Entry;
use crate::recovery::GENERATION_SHIFT;

/// The longest pause between two passes.
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The first pause between two attempts to release a corrupt file. It doubles up to `INTERVAL_MAX`.
const RETRY_FIRST: Duration = Duration::from_millis(200);

/// Runs for as long as the node does. If the scrub is switched off, only reads find corrupt files.
pub(super) async fn run(inner: Arc<Inner>) {
    let per_second = inner.config.scrub_bytes_per_second.as_u64();
    loop {
        let pass = async {
            sleep(inner.config.scrub_interval.clamp(RETRY_FIRST, INTERVAL_MAX)).await;
            verify(&inner, per_second).await;
        };
        tokio::select! {
            biased;
            () = inner.journal.slots.damage_found.notified() => replace_damaged(&inner).await,
            () = pass, if per_second > 0 => {}
        }
    }
}

/// The frames of a file that remain to be verified.
#[derive(Clone, Copy)]
struct FrameCursor {
    at: u64,
    file_bytes: u64,
    lsn: u64,
    last_lsn: u64,
    /// Whether an earlier process wrote the file, so that its last frame can be torn.
    is_inherited: bool,
}

impl FrameCursor {
    /// Verifies at least one frame. Returns `None` if that one cannot be read back.
    fn advance(mut self, file: &dyn DiskFile) -> Option<FrameCursor> {
        let start = self.at;
        let left = self.file_bytes - start;
        let mut bytes = left.min(PIECE_BYTES as u64);
        loop {
            let piece = file.read_exact_at(bytes as usize, start).ok()?;
            // The next pass must read the disk, too.
            file.evict(self.file_bytes);
            while self.lsn <= self.last_lsn {
                match frame::decode(&piece, self.at - start) {
                    DecodeOutcome::Complete(frame) if frame.lsn == self.lsn => self.at += frame.bytes,
                    DecodeOutcome::Torn { .. } if self.is_inherited && self.lsn == self.last_lsn => {}
                    _ => break,
                }
                self.lsn += 1;
            }
            if self.at > start || self.lsn > self.last_lsn {
                return Some(self);
            }
            // The frame may be larger than the piece.
            bytes = (bytes < left).then(|| left.min(bytes * 4))?;
        }
    }
}

/// Marks the files that have a corrupt frame, and returns their number.
pub(crate) async fn verify(inner: &Inner, per_second: u64) -> u32 {
    let mut damaged = 0;
    let slots = &inner.journal.slots;
    let generation = inner.identity.lock().generation.0;
    let durable_lsn = inner.journal.durable_lsn();
    for (id, used, file_bytes) in slots.intact() {
        let is_inherited = used.first_lsn >> GENERATION_SHIFT < generation;
        let last_lsn = used.last_lsn.min(durable_lsn);
        let mut cursor = FrameCursor { at: 0, file_bytes, lsn: used.first_lsn, last_lsn, is_inherited };
        while cursor.lsn <= last_lsn
            && let Some(file) = slots.file_with(id, cursor.lsn)
        {
            let Some(next) = inner.host.run_blocking(move || cursor.advance(&*file)).await else {
                // A file that was reused while it was read no longer has this frame.
                damaged += u32::from(slots.file_with(id, cursor.lsn).is_some());
                slots.mark_damaged(id, cursor.lsn);
                break;
            };
            sleep(Duration::from_secs_f64((next.at - cursor.at) as f64 / per_second as f64)).await;
            cursor = next;
        }
    }
    damaged
}

/// Moves the journal's floor past the damaged files, and deletes them.
async fn replace_damaged(inner: &Arc<Inner>) {
    let mut pause = Duration::ZERO;
    loop {
        let shared = Arc::clone(inner);
        let Some(last_lsn) = inner.host.run_blocking(move || shared.journal.slots.remove_damaged()).await else {
            return inner.spare_due.notify_one();
        };
        sleep(pause).await;
        pause = (pause * 2).clamp(RETRY_FIRST, INTERVAL_MAX);
        if let Err(error) = release(inner, last_lsn).await {
            tracing::warn!(%error, "cannot replace a corrupt journal file; retrying");
        }
    }
}

async fn release(inner: &Arc<Inner>, last_lsn: u64) -> std::io::Result<()> {
    // A corrupt entry that a checkpoint covers is purged. Any other fences its group.
    inner.checkpoint().await?;
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    for group in groups {
        let shared = Arc::clone(inner);
        let is_old = move |_, entry: &Entry| entry.position.as_ref().is_some_and(|position| position.lsn <= last_lsn);
        if let Err(error) = inner.host.run_blocking(move || group.move_entries(&shared, is_old)).await {
            tracing::warn!(%error, "cannot move a log entry out of a corrupt journal file");
        }
        inner.journal.barrier().await?;
    }

    // The floor is always the start of a file, so a later file needs a frame.
    inner.journal.write(None, vec![Record::bare(Kind::Seal, 0, 0, 0, 0)]).await?;
    inner.checkpoint().await
}
