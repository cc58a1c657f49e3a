//! The data directory's feature level, which keeps older binaries from opening it.
//!
//! An older binary would drop the fields that it does not know when it rewrites a checkpoint. The level is therefore recorded in
//! FORMAT, the first file that every release reads, before any data of that level reaches the journal.

use std::io;
use std::sync::Arc;

use weft_cluster_base::Feature;

use super::inner::Inner;

/// Raises the level that FORMAT must have before the next journal write.
pub(super) fn require(inner: &Inner, level: u32) {
    if level >= Feature::RecordedLevel.level() && level > *inner.required_level.borrow() {
        inner.required_level.send_modify(|required| *required = level.max(*required));
    }
}

/// Returns whether FORMAT lacks the required level.
pub(super) fn is_due(inner: &Inner) -> bool {
    let required = *inner.required_level.borrow();
    required > inner.identity.lock().level
}

/// Writes the required level to FORMAT. Durable on return.
pub(super) async fn record(inner: &Arc<Inner>) -> io::Result<()> {
    let required = *inner.required_level.borrow();
    inner.change_identity(|identity| identity.level = required.max(identity.level)).await
}

/// Records each new level promptly, even if the journal is idle.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut required = inner.required_level.subscribe();
    loop {
        if is_due(&inner)
            && let Err(error) = record(&inner).await
        {
            tracing::warn!(%error, "cannot record the feature level in the data directory; the next journal write retries it");
        }
        if required.changed().await.is_err() {
            return;
        }
    }
}
