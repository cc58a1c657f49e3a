//! The names of the directories and objects in a backup location.

use object_store::path::Path;

use crate::format::object::Object;

/// The directory of the manifests.
pub(crate) const BACKUPS: &str = "backups";

/// All directories at the top of a location.
pub(crate) const DIRECTORIES: [&str; 4] = [BACKUPS, "events", "delayed", LOCKS];

/// The directory of the lock files.
pub(crate) const LOCKS: &str = "locks";

/// An empty encrypted file, which marks an encrypted location and tests a key.
pub(crate) const KEY_CHECK: &str = "backups/key-check.age";

/// The extension of a manifest.
pub(crate) const MANIFEST: &str = ".json";

/// The directory of a topic's events. A cluster never reuses a topic's ID.
pub(crate) fn topic(cluster: &str, topic: u32) -> String {
    format!("events/{cluster}-{topic}")
}

/// Whether a name has the form of a topic's directory.
pub(crate) fn is_topic(name: &str) -> bool {
    name.split_once('-')
        .is_some_and(|(cluster, id)| u64::from_str_radix(cluster, 16).is_ok() && id.parse::<u32>().is_ok())
}

/// The directory of a topic's delayed events, given that of its events.
pub(crate) fn delayed(topic: &str) -> String {
    topic.replacen("events/", "delayed/", 1)
}

/// The path of an object.
pub(crate) fn object(topic: &str, partition: usize, object: &Object) -> Path {
    Path::from(format!("{topic}/{partition}/{}", object.name()))
}

/// The path of a manifest.
pub(crate) fn manifest(id: &str) -> Path {
    Path::from(format!("{BACKUPS}/{id}{MANIFEST}"))
}
