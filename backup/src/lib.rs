//! Backup and restore: copies cluster metadata and topic events to a directory or an S3 store, and back into a cluster.
//!
//! The crate is an ordinary client that uses the SDK and works through any node. A backup location contains:
//!
//! | Object | Contents |
//! |---|---|
//! | `events/CLUSTER-TOPIC/PARTITION/…` | A partition's stored batches, concatenated unchanged ([`object`]). Immutable |
//! | `delayed/CLUSTER-TOPIC/PARTITION/…` | A partition's delayed events, numbered from 0, in the same format |
//! | `backups/ID.json` | The manifest: the backup's objects and all definitions ([`manifest`]). Written last |
//! | `locks/ID.KIND` | Exists while a backup or a prune runs ([`lock`]) |
//!
//! [`create()`] writes a backup, [`verify()`] checks its hashes, and [`restore()`] copies it into a cluster. They run
//! on the caller's Tokio runtime, and copy several partitions concurrently.
//!
//! An interrupted backup has no manifest, so it is never listed. The next backup reuses its events and writes only new
//! ones. An interrupted restore can be repeated, and stores no event twice.
//! From feature level 5, a backup holds a consistent [`cut`]. [`prune()`] deletes old backups.
//!
//! A [`mirror`] copies cuts continuously into another cluster.

mod api;
mod concurrent;
mod create;
mod credentials;
mod cursors;
mod cut;
mod definitions;
mod directory;
mod error;
mod export;
mod kafka_groups;
mod location;
mod lock;
mod manifest;
mod message;
pub mod mirror;
mod object;
mod outage;
mod outputs;
mod partition;
mod prune;
mod reader;
mod restore;
mod retention_hold;
mod s3;
mod users;
mod verify;

use std::sync::Arc;

pub use create::{BackupOptions, BackupReport, create};
pub use error::Error;
pub use location::BackupLocation;
pub use manifest::BackupSummary;
pub use prune::{PruneOptions, PruneReport, prune};
pub use reader::WaitNotice;
pub use restore::pause::PausedWork;
pub use restore::{RestoreOptions, RestoreReport, restore};
pub use verify::{CorruptObject, VerifyReport, loss_warnings, verify};

/// A callback that receives the number of event bytes processed since its last call.
pub type Progress = Arc<dyn Fn(u64) + Send + Sync>;

/// Maximum number of partitions that are copied or verified concurrently. Each holds at most one object, one batch and
/// its prefetched data in memory, in total less than 300 MiB.
const CONCURRENT_PARTITIONS_MAX: usize = 8;

/// Runs slow work, such as hashing an object, on a blocking thread so that it does not stall connections.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("the work does not panic, and is never aborted")
}

/// Runs work that hashes `bytes`. Small objects are hashed in place, which keeps simulated backups deterministic.
async fn run_hashing<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    const IN_PLACE_BYTES_MAX: usize = 1 << 20;
    if bytes <= IN_PLACE_BYTES_MAX { work() } else { run_blocking(work).await }
}

/// Lists the backups in a location, oldest first.
///
/// # Errors
/// The location cannot be read or has no backup, or a manifest is corrupt.
pub async fn list(location: &BackupLocation) -> Result<Vec<BackupSummary>, Error> {
    let mut heads = Vec::new();
    for id in location.backups().await? {
        heads.push(location.head(&id).await?);
    }
    heads.sort_by(|one, other| (one.created_ms, &one.id).cmp(&(other.created_ms, &other.id)));
    Ok(heads)
}

#[cfg(test)]
mod registry_fields;
#[cfg(test)]
mod tests;
