//! Writes to an idle disk now and then, because only a write shows that a disk is paused.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_host::OpenMode;

use super::Storage;

impl Storage {
    /// Writes and syncs one byte. The time that this takes counts in [`Storage::write_duration`].
    pub async fn probe_disk(&self) {
        let inner = Arc::clone(&self.inner);
        *self.inner.probing_since.lock() = Some(Instant::now());
        // The content of the lock file has no meaning.
        let write = move || {
            let file = inner.disk.open(&inner.dir.join("LOCK"), OpenMode::Write)?;
            file.write_at(b"\n", 0)?;
            file.sync_data()
        };
        if let Err(error) = self.inner.host.run_blocking(write).await {
            tracing::debug!(%error, "cannot probe the disk");
        }
        *self.inner.probing_since.lock() = None;
    }

    /// How long the journal or a probe has been waiting for its current write. Zero if there is none.
    pub fn write_duration(&self) -> Duration {
        let journal = *self.inner.journal.writing_since.lock();
        let probe = *self.inner.probing_since.lock();
        journal.into_iter().chain(probe).min().map(|since| since.elapsed()).unwrap_or_default()
    }
}
