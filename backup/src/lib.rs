//! Backups, restores and mirrors: copies cluster metadata and topic events to a directory or an S3 store, and into another cluster.
//!
//! The crate is an ordinary client that uses the SDK and works through any node. A backup location contains:
//!
//! | Object | Contents |
//! |---|---|
//! | `events/CLUSTER-TOPIC/PARTITION/…` | A partition's stored batches, concatenated unchanged (`format::object`). Immutable |
//! | `delayed/CLUSTER-TOPIC/PARTITION/…` | A partition's delayed events, numbered from 0, in the same format |
//! | `backups/ID.json` | The manifest: the backup's objects and all definitions (`format::manifest`). Written last |
//! | `backups/key-check.age` | Exists if the objects and manifests are encrypted (`store::encryption`). Written first |
//! | `locks/ID.KIND` | Exists while a backup or a prune runs (`store::lock`) |
//!
//! [`create()`] writes a backup, [`verify()`] checks its hashes, and [`restore()`] copies it into a cluster. They run
//! on the caller's Tokio runtime, and copy several partitions concurrently.
//!
//! An interrupted backup has no manifest, so it is never listed. The next backup reuses its events and writes only new
//! ones. An interrupted restore can be repeated, and stores no event twice.
//! A backup holds a consistent cut. [`prune()`] deletes old backups.
//!
//! A [`mirror`] copies cuts continuously into another cluster.
//!
//! Each module uses only those before it: `format`, `store`, `source`, `backups`, `restore`, `mirror`.

mod api;
mod backups;
mod callbacks;
mod concurrent;
mod error;
mod format;
mod ids;
pub mod mirror;
#[cfg(test)]
mod registry_fields;
mod restore;
mod source;
mod store;

pub use backups::create::{BackupOptions, BackupReport, create};
pub use backups::prune::{PruneOptions, PruneReport, prune};
pub use backups::verify::{CorruptObject, VerifyReport, loss_warnings, verify};
pub use callbacks::{Progress, WaitNotice};
pub use error::Error;
pub use format::manifest::BackupSummary;
pub use restore::pause::PausedWork;
pub use restore::{RestoreOptions, RestoreReport, restore};
pub use store::encryption::BackupKey;
pub use store::location::{BackupLocation, list_backups as list};
